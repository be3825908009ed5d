"""The patches of vLLM's speculators and drafters, on instances without a model."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from vllm.config import CUDAGraphMode, SpeculativeConfig
from vllm.v1.worker.gpu.spec_decode.eagle import utils as eagle_utils
from vllm.v1.worker.gpu.spec_decode.mtp.speculator import MTPSpeculator

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.worker import speculators
from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

VOCABULARY = 10


def patched_speculator(monkeypatch, has_peers=True):
    """Return a speculator whose methods return their arguments."""
    speculative = object.__new__(SpeculativeConfig)
    vars(speculative).update(attention_backend=None, draft_model_config="draft model")
    config = MagicMock(speculative_config=speculative, parallel_config=SimpleNamespace(enable_eplb=has_peers))
    config.model_config.get_vocab_size.return_value = VOCABULARY
    speculator = object.__new__(MTPSpeculator)
    vars(speculator).update(
        vllm_config=config,
        load_draft_model=lambda *_: (speculative.apply_draft_overrides(config), eagle_utils.get_model(prefix="head")),
        init_cudagraph_manager=lambda mode: mode,
        capture=lambda: "captured",
        sample_draft=torch.tensor,
    )
    monkeypatch.setattr(speculators, "build_draft_config", lambda *_: "draft config")
    speculators.patch_speculator(speculator, config, lambda *args: (*args, config.parallel_config.enable_eplb))
    return speculator


def test_the_draft_model_is_loaded_by_the_daemon_with_eplb(monkeypatch):
    speculator, original = patched_speculator(monkeypatch), eagle_utils.get_model
    speculator.vllm_config.parallel_config.enable_eplb = False  # as while vLLM's runner loads
    assert speculator.load_draft_model() == ("draft config", ("draft config", "draft model", "head", True))
    assert eagle_utils.get_model is original


@pytest.mark.parametrize(
    ("has_peers", "expected"), [(True, (CUDAGraphMode.NONE, None)), (False, (CUDAGraphMode.FULL, "captured"))]
)
def test_only_a_rank_without_peers_drafts_with_cuda_graphs(monkeypatch, has_peers, expected):
    speculator = patched_speculator(monkeypatch, has_peers)
    assert (speculator.init_cudagraph_manager(CUDAGraphMode.FULL), speculator.capture()) == expected


def test_draft_tokens_stay_in_the_vocabulary(monkeypatch):
    assert patched_speculator(monkeypatch).sample_draft([-1, 3, 99]).tolist() == [0, 3, VOCABULARY - 1]


def test_an_unknown_speculator_is_rejected():
    with pytest.raises(ConfigError, match="SimpleNamespace"):
        speculators.patch_speculator(SimpleNamespace(), None, None)


@pytest.mark.skipif(not VLLM.has_runner_v1, reason="of model runner V1")
def test_a_dummy_run_of_the_drafter_writes_to_no_kv_slot():
    from vllm.v1.spec_decode.llm_base_proposer import SpecDecodeBaseProposer
    from vllm.v1.spec_decode.utils import PADDING_SLOT_ID

    from elastic_daemon.rank.worker.runner_v1.replacements import patch_drafter

    drafter, written = object.__new__(SpecDecodeBaseProposer), []
    vars(drafter).update(
        speculative_config=MagicMock(),
        _get_slot_mapping=lambda: {"layer": torch.tensor([7])},
        dummy_run=lambda: written.append(int(drafter._get_slot_mapping()["layer"])),
    )
    patch_drafter(drafter, MagicMock(), None)
    drafter.dummy_run()
    assert (written, int(drafter._get_slot_mapping()["layer"])) == ([PADDING_SLOT_ID], 7)
