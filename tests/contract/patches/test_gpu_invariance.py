"""How a GPU rank configures its layers under `VLLM_BATCH_INVARIANT=1`. No kernel runs."""

import os
from types import SimpleNamespace

import pytest
import torch
from structlog.testing import capture_logs
from torch._inductor import config as inductor
from vllm.config import AttentionConfig, CompilationConfig, MultiModalConfig
from vllm.model_executor.determinism import batch_invariant
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention, MLACommonMetadataBuilder, QueryLenSupport
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2
from vllm.utils import nccl
from vllm.v1.attention.backends.mla.cpu_mla import CPUMLABackend
from vllm.v1.attention.backends.utils import split_decodes_and_prefills

from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.batch_invariance import nccl_channels_unpinned
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.rank.worker.invariant_layers import prepare_gpu_model
from elastic_daemon.vllm_compat.config import batch_invariance
from elastic_daemon.vllm_compat.config.batch_invariance import BATCH_INVARIANT_ENV

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

CONFIG = SimpleNamespace(scheduler_config=SimpleNamespace(max_num_batched_tokens=2048))


@pytest.fixture(autouse=True)
def invariant(monkeypatch):
    monkeypatch.setenv(BATCH_INVARIANT_ENV, "1")


def bare(kind, **attributes):
    """Create a vLLM layer without weights."""
    layer = object.__new__(kind)
    torch.nn.Module.__init__(layer)
    vars(layer).update(attributes)
    return layer


def backend_like_flash_attention():
    class Builder(MLACommonMetadataBuilder):
        query_len_support, reorder_batch_threshold = QueryLenSupport.VARLEN, 512

    return type("Backend", (CPUMLABackend,), {"get_builder_cls": staticmethod(lambda: Builder)})


def prefills(backend):
    """Count the prefills in a step with one decode and the longest prefill chunk."""
    starts = torch.tensor([0, 1, 2048])
    step = SimpleNamespace(max_query_len=2047, num_reqs=2, num_actual_tokens=2048, query_start_loc_cpu=starts)
    return split_decodes_and_prefills(step, backend.get_builder_cls().reorder_batch_threshold)[1]


@pytest.mark.parametrize(("variable", "as_in_stock"), [("1", False), ("0", True)])
def test_mla_uses_one_path_for_prefill_and_decode(monkeypatch, variable, as_in_stock):
    monkeypatch.setenv(BATCH_INVARIANT_ENV, variable)
    backend, projection = backend_like_flash_attention(), bare(torch.nn.Linear, _use_min_latency_gemm=True)
    with capture_logs() as logs:
        prepare_gpu_model(CONFIG, torch.nn.Sequential(projection, bare(MLAAttention, attn_backend=backend)))
    assert (prefills(backend) == 1) is projection._use_min_latency_gemm is as_in_stock
    assert not logs


def test_step_timeout_allows_for_the_slower_mla_path(monkeypatch):
    sizes = {"hidden_size": 7168, "head_size": 576, "num_attention_heads": 128, "total_num_hidden_layers": 61}
    sizes["vocab_size"] = 129280
    config = SimpleNamespace(
        model_config=SimpleNamespace(**{f"get_{name}": lambda *_, size=size: size for name, size in sizes.items()}),
        parallel_config=SimpleNamespace(tensor_parallel_size=1),
        device_config=SimpleNamespace(device_type="cuda"),
        lora_config=None,
        speculative_config=None,
    )
    invariant = StepCostModel.from_config(config)
    monkeypatch.delenv(BATCH_INVARIANT_ENV)
    assert invariant.attention_pair_s > 2 * StepCostModel.from_config(config).attention_pair_s


def test_mla_backend_without_that_path_is_logged_once():
    with capture_logs() as logs:
        prepare_gpu_model(
            CONFIG, torch.nn.Sequential(*(bare(MLAAttention, attn_backend=CPUMLABackend) for _ in range(2)))
        )
    assert [(line["event"], line["reason"].split()[0]) for line in logs] == [("tokens_may_differ", "CPU_MLA")]
    assert prefills(CPUMLABackend) == 1


def configured(head=128, window=None, cache="auto", latent=False, backend=None, mm_config=None):
    """Return a GPU config and the log of configuring it."""
    config = SimpleNamespace(
        model_config=SimpleNamespace(
            use_mla=latent,
            get_head_size=lambda: head,
            get_sliding_window=lambda: window,
            multimodal_config=mm_config,
        ),
        attention_config=AttentionConfig(backend=backend),
        cache_config=SimpleNamespace(cache_dtype=cache),
        kernel_config=SimpleNamespace(enable_flashinfer_autotune=True),
        compilation_config=CompilationConfig(inductor_compile_config={"benchmark_combo_kernel": True, "debug": True}),
    )
    with capture_logs() as logs:
        batch_invariance.configure_batch_invariance(config, "cuda")
    return config, logs


def test_timing_based_kernel_selection_is_disabled():
    config, _ = configured()
    assert not config.kernel_config.enable_flashinfer_autotune
    with inductor.patch(config.compilation_config.inductor_compile_config):
        assert (inductor.deterministic, inductor.benchmark_combo_kernel, inductor.debug) == (True, False, True)


@pytest.mark.parametrize(("dtype", "scales", "named"), [(None, None, 0), ("fp8", None, 1), ("fp8", "file", 0)])
def test_encoder_with_dynamic_fp8_scales_is_logged(dtype, scales, named):
    mm_config = MultiModalConfig()
    mm_config.mm_encoder_attn_dtype, mm_config.mm_encoder_fp8_scale_path = dtype, scales
    assert sum("--mm-encoder-fp8-scale-path" in line["reason"] for line in configured(mm_config=mm_config)[1]) == named


@pytest.mark.parametrize(
    ("model", "backend"),
    [
        ({}, None),
        ({"head": 64}, "TRITON_ATTN"),
        ({"window": 128}, "TRITON_ATTN"),
        ({"cache": "fp8_e4m3"}, "TRITON_ATTN"),
        ({"head": 576, "latent": True}, None),
        ({"head": 64, "backend": "FLASH_ATTN"}, "FLASH_ATTN"),
    ],
    ids=str,
)
def test_attention_backend_has_fixed_tiles(model, backend):
    assert configured(**model)[0].attention_config.backend == AttentionConfig(backend=backend).backend


@pytest.mark.parametrize(("version", "window", "named"), [(3, 128, 1), (3, None, 0), (2, 128, 0), (None, 128, 0)])
def test_remaining_flash_attention_layers_are_logged_once(version, window, named):
    kernel = SimpleNamespace(vllm_flash_attn_version=version) if version else object()
    layer = {"impl": kernel, "head_size": 128, "sliding_window": window, "kv_cache_dtype": "auto"}
    with capture_logs() as logs:
        prepare_gpu_model(CONFIG, torch.nn.Sequential(bare(Attention, **layer), bare(Attention, **layer)))
    assert [line["event"] for line in logs if "a sliding window" in line["reason"]] == ["tokens_may_differ"] * named


def test_nccl_keeps_its_channels(monkeypatch):
    def entered():
        monkeypatch.setattr(os, "environ", {})
        with inductor.patch(batch_invariant=False):
            batch_invariant.override_envs_for_invariance()
        return {name for name in os.environ if name.startswith("NCCL_")}

    monkeypatch.setattr(nccl, "_unpinned_env", None)
    assert "NCCL_MAX_NCHANNELS" in entered()
    with nccl_channels_unpinned():
        assert entered() == {"NCCL_LAUNCH_MODE"}


def test_recurrent_layers_are_refused():
    with pytest.raises(ConfigError, match=f"{BATCH_INVARIANT_ENV}.*MAMBA2_ATTN"):
        prepare_gpu_model(CONFIG, bare(MambaMixer2))
