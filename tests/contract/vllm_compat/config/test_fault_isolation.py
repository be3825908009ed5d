"""Warnings about GPU setups in which the loss of one rank may crash or hang others."""

from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs
from transformers import DeepseekV4Config
from vllm.config import AttentionConfig

from elastic_daemon.vllm_compat.config import feature_overrides

pytestmark = pytest.mark.contract

PLAIN, COMPRESSED = SimpleNamespace(), DeepseekV4Config()


def hints(ranks_per_gpu=1, backend=None, model=PLAIN, event="survivors_may_end"):
    config = SimpleNamespace(
        model_config=SimpleNamespace(hf_text_config=model),
        attention_config=AttentionConfig(backend=backend),
    )
    with capture_logs() as logs:
        feature_overrides.warn_about_fault_isolation(config, ranks_per_gpu)
    return [line["hint"] for line in logs if line["event"] == event]


@pytest.mark.parametrize(("listens", "ranks_per_gpu", "warnings"), [(True, 2, 1), (True, 1, 0), (False, 2, 0)])
def test_warns_when_ranks_share_a_gpu_through_mps(monkeypatch, tmp_path, listens, ranks_per_gpu, warnings):
    monkeypatch.setenv(feature_overrides.MPS_PIPE_DIR_ENV, str(tmp_path))
    if listens:
        (tmp_path / "control").touch()
    assert ["mps" in hint for hint in hints(ranks_per_gpu)] == [True] * warnings


@pytest.mark.parametrize(
    ("family", "backend", "model", "hint"),
    [
        (100, "FLASHINFER_MLA_SPARSE_DSV4", COMPRESSED, "--attention-backend"),
        (100, "FLASHINFER_MLA_SPARSE_DSV41", SimpleNamespace(compress_ratios=[2]), "--attention-backend"),
        (120, None, COMPRESSED, "drill"),
        (120, None, PLAIN, None),
        (100, None, COMPRESSED, None),
        (90, "FLASHINFER_MLA", COMPRESSED, None),  # From a published command. vLLM selects FlashMLA.
    ],
)
def test_warns_about_compressed_attention_on_flashinfer(monkeypatch, family, backend, model, hint):
    monkeypatch.setattr(
        feature_overrides, "current_platform", SimpleNamespace(is_device_capability_family=family.__eq__)
    )
    assert [hint in text for text in hints(backend=backend, model=model)] == [True] * bool(hint)


@pytest.mark.parametrize(
    ("name", "value", "warnings"),
    [
        ("CUDA_LAUNCH_BLOCKING", "1", 1),
        ("CUDA_LAUNCH_BLOCKING", "0", 0),
        ("CUDA_DEVICE_MAX_CONNECTIONS", "1", 1),
        ("CUDA_DEVICE_MAX_CONNECTIONS", "16", 0),
    ],
)
def test_warns_about_cuda_variables_that_block_a_fence(monkeypatch, name, value, warnings):
    monkeypatch.setattr(feature_overrides, "os", SimpleNamespace(environ={name: value}))
    assert hints(event="recovery_may_hang") == [f"unset {name}"] * warnings
