"""Patches that switch off a behavior of vLLM for which it has no option."""

from argparse import Namespace
from types import SimpleNamespace

import pytest
from vllm.config import KVTransferConfig, LoRAConfig, PassConfig
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams

from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config import tensor_parallel
from elastic_daemon.vllm_compat.kv_transfer import offloading
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, pytest.mark.usefixtures("undo_patches")]


def test_no_tp_size_uses_the_fused_allreduce(monkeypatch):
    monkeypatch.setattr(PassConfig, "default_fi_allreduce_fusion_max_size_mb", staticmethod(lambda: {2: 64.0}))
    assert PassConfig().flashinfer_max_size(2) is not None  # as on a GPU
    args = Namespace(tensor_parallel_size=2, async_scheduling=None, enable_batch_sharded_sampling=False)
    args.attention_config = SimpleNamespace()
    tensor_parallel.adjust_tp_args(args)
    assert PassConfig().flashinfer_max_size(2) is None


def test_each_tp_worker_keeps_its_own_engine_id(monkeypatch):
    def take_id_of_first_worker(config):
        config.engine_id = "first"

    monkeypatch.setattr(kv_transfer_state, "_sync_engine_id_across_tp", take_id_of_first_worker)
    offloading.install_offloading_connector(transfer := KVTransferConfig(engine_id="own"), "cpu")
    kv_transfer_state._sync_engine_id_across_tp(transfer)
    assert transfer.engine_id == "own"


@needs(V0_36)
def test_prompt_logprobs_are_allowed_with_adapters_on_the_lm_head():
    config, params = LoRAConfig(enable_embedding_modules=True), SamplingParams(prompt_logprobs=1)
    with pytest.raises(VLLMValidationError):
        config.validate_prompt_logprobs(params)
    VLLM.enable_lora_embeddings(config)
    assert config.validate_prompt_logprobs(params) is None
