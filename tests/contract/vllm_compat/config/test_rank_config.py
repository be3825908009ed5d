"""Code of models may copy the configuration of a rank, which vLLM validates again then."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from torch.distributed import FileStore
from vllm.config import replace
from vllm.lora.request import LoRARequest
from vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn import _resolve_gdn_prefill_backend
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.output import NewRequestData
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.request import Request

from elastic_daemon.errors import StartError
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan, get_rank_plan, set_rank_plan
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def shared_parts(config):
    parts = (config.parallel_config, config.scheduler_config, config.compilation_config, config.kv_transfer_config)
    return [repr(vars(part)) for part in parts if part is not None] + [config.kernel_config.enable_jit_warmup]


@pytest.mark.parametrize(
    ("flags", "members", "shards"),
    [
        pytest.param((), (0, 1), 1, id="with a peer"),
        pytest.param((), (0,), 1, id="before it has one"),
        pytest.param(("--tensor-parallel-size", "2"), (0, 1), 2, id="of two processes"),
        pytest.param(("--tensor-parallel-size", "2"), (0,), 1, id="on fewer than usual"),
        pytest.param(("--kv-offloading-size", "1"), (0, 1), 1, id="with our connector"),
    ],
)
def test_a_copy_is_taken_and_changes_nothing(flags, members, shards, tmp_path):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu")
    config = build_rank_config(deployment.config, RankPlan(0, members, deployment.slots, str(tmp_path), shards=shards))
    config.kernel_config.enable_jit_warmup = True  # as on a GPU, also where it is eager
    before = shared_parts(config)
    of_language_model = config.with_hf_config(config.model_config.hf_config)
    for copy in (of_language_model, replace(of_language_model), replace(config)):
        assert copy.parallel_config.enable_eplb
        assert shared_parts(copy) == before
        assert get_rank_plan(copy) is get_rank_plan(config)
    parallel = replace(config.parallel_config)
    assert (parallel.enable_eplb, parallel.data_parallel_size) == (True, len(members))
    assert shared_parts(config) == before


def config_with(*flags):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu")
    return build_rank_config(deployment.config, RankPlan(0, (0, 1), deployment.slots, ""))


def test_a_runner_that_is_told_of_a_request_once_gets_the_pictures_that_are_computed():
    """As after a change of the group. It has to encode them if the request loses its blocks."""
    config, picture = config_with(), MultiModalKwargsItem.dummy()
    feature = MultiModalFeatureSpec(picture, "image", "name", PlaceholderRange(offset=0, length=2))
    request = Request("r", [1, 1, 2, 3], SamplingParams(), None, mm_features=[feature])
    request.num_computed_tokens = 3
    (told,) = NewRequestData.from_request(request, ([1],), request.prompt_token_ids).mm_features
    assert told.data is (picture if VLLM.uses_runner_v1(config) else None)


@needs(V0_36)
async def test_there_may_be_more_adapters_than_a_device_holds():
    """vLLM would have all ranks hold the same ones for good."""
    from vllm.lora.dp_manager import create_dp_lora_manager

    config = replace(config_with("--enable-lora", "--max-loras", "1", "--max-cpu-loras", "2"))
    client = object.__new__(BaseEngineClient)
    adapters = create_dp_lora_manager(config, client)
    for number in (1, 2):
        assert await adapters.add_lora(LoRARequest(str(number), number, "memory"))


def test_layers_find_the_flags_that_travel_beside_the_plan():
    chosen, usual = config_with("--gdn-prefill-backend", "triton"), config_with()
    assert _resolve_gdn_prefill_backend(replace(chosen))[0] == "triton"
    assert _resolve_gdn_prefill_backend(replace(usual))[0] == "auto"
    assert chosen.additional_config.compute_hash() != usual.additional_config.compute_hash()


def test_layers_of_kimi_find_their_kernels_there_too():
    beside = replace(config_with("--kda-prefill-backend", "triton", "--kda-decode-backend", "native")).additional_config
    assert (beside.get("kda_prefill_backend"), beside.get("kda_decode_backend")) == ("triton", "native")


@pytest.mark.skipif(VLLM.has_runner_v1, reason="came with vLLM 0.35")
def test_no_layer_is_asked_for_a_kernel_of_whole_steps():
    config = replace(config_with("--kernel-config", '{"monokernel": true}'))
    assert "decode_backend" not in config.additional_config


def test_a_rank_names_the_directory_where_it_cannot_write(tmp_path, monkeypatch):
    monkeypatch.setattr(UniProcExecutor, "__init__", lambda *_: FileStore(str(tmp_path), 1).set("key", "value"))
    (tmp_path / "descriptor").symlink_to(tmp_path)
    set_rank_plan(config := SimpleNamespace(additional_config={}), RankPlan(0, (0,), 1, str(tmp_path / "descriptor")))
    with pytest.raises(StartError, match=f"cannot write to {tmp_path} in the runtime directory: Is a directory"):
        LocalExecutor(config)
