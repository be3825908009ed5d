"""A rank's config survives being copied by model code, which validates it again."""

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
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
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
        pytest.param((), (0,), 1, id="no peer yet"),
        pytest.param(("--tensor-parallel-size", "2"), (0, 1), 2, id="TP 2"),
        pytest.param(("--tensor-parallel-size", "2"), (0,), 1, id="reduced TP size"),
        pytest.param(("--kv-offloading-size", "1"), (0, 1), 1, id="with offloading"),
    ],
)
def test_copy_is_valid_and_changes_nothing(flags, members, shards, tmp_path):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu")
    config = build_rank_config(deployment.config, RankPlan(0, members, deployment.slots, str(tmp_path), shards=shards))
    config.kernel_config.enable_jit_warmup = True  # As on a GPU, even in eager mode.
    before = shared_parts(config)
    language_config = config.with_hf_config(config.model_config.hf_config)
    for copy in (language_config, replace(language_config), replace(config)):
        assert copy.parallel_config.enable_eplb
        assert shared_parts(copy) == before
        assert get_rank_plan(copy) is get_rank_plan(config)
    parallel = replace(config.parallel_config)
    assert (parallel.enable_eplb, parallel.data_parallel_size) == (True, len(members))
    assert shared_parts(config) == before


def config_with(*flags):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu")
    return build_rank_config(deployment.config, RankPlan(0, (0, 1), deployment.slots, ""))


def test_runner_v1_receives_images_whose_tokens_are_computed():
    """After a regroup, the runner must encode them again if the request is preempted."""
    config_with()
    image = MultiModalKwargsItem.dummy()
    feature = MultiModalFeatureSpec(image, "image", "name", PlaceholderRange(offset=0, length=2))
    request = Request("r", [1, 1, 2, 3], SamplingParams(), None, mm_features=[feature])
    request.num_computed_tokens = 3
    (sent,) = NewRequestData.from_request(request, ([1],), request.prompt_token_ids).mm_features
    assert sent.data is (image if VLLM.has_runner_v1 else None)


@needs(V0_36)
async def test_there_may_be_more_adapters_than_max_loras():
    """By default vLLM would pin the same adapters on all ranks."""
    from vllm.lora.dp_manager import create_dp_lora_manager

    config = replace(config_with("--enable-lora", "--max-loras", "1", "--max-cpu-loras", "2"))
    client = object.__new__(BaseEngineClient)
    adapters = create_dp_lora_manager(config, client)
    for number in (1, 2):
        assert await adapters.add_lora(LoRARequest(str(number), number, "memory"))


def test_additional_config_keeps_gdn_flags():
    chosen, default = config_with("--gdn-prefill-backend", "triton"), config_with()
    assert _resolve_gdn_prefill_backend(replace(chosen))[0] == "triton"
    assert _resolve_gdn_prefill_backend(replace(default))[0] == "auto"
    assert chosen.additional_config.compute_hash() != default.additional_config.compute_hash()


def test_additional_config_keeps_kda_flags():
    additional = replace(
        config_with("--kda-prefill-backend", "triton", "--kda-decode-backend", "native")
    ).additional_config
    assert (additional.get("kda_prefill_backend"), additional.get("kda_decode_backend")) == ("triton", "native")


@pytest.mark.skipif(VLLM.has_runner_v1, reason="came with vLLM 0.36")
def test_monokernel_is_disabled():
    config = replace(config_with("--kernel-config", '{"monokernel": true}'))
    assert "decode_backend" not in config.additional_config


def test_unwritable_scratch_dir_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(UniProcExecutor, "__init__", lambda *_: FileStore(str(tmp_path), 1).set("key", "value"))
    (tmp_path / "descriptor").symlink_to(tmp_path)
    set_rank_plan(config := SimpleNamespace(additional_config={}), RankPlan(0, (0,), 1, str(tmp_path / "descriptor")))
    with pytest.raises(StartError, match=f"cannot write to {tmp_path} in the runtime directory: Is a directory"):
        LocalExecutor(config)


def test_compile_cache_key_ignores_the_group_but_not_the_shards(tmp_path):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), "--tensor-parallel-size", "2"], 2, 1, "cpu")

    def key(members, shards=2):
        plan = RankPlan(members[-1], members, deployment.slots, str(tmp_path), shards=shards)
        config = build_rank_config(deployment.config, plan)
        factors = (config.compile_factors if hasattr(config, "compile_factors") else config.compute_hash)()
        assert config.parallel_config.data_parallel_size == len(members)
        return factors

    assert key((0,)) == key((0, 1)) == key((0, 1, 2, 5)) != key((0, 1), shards=1)
