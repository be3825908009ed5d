"""The number of API servers follows the flag or stock vLLM's default, unless a feature needs a single one."""

from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs
from vllm.config import MultiModalConfig

from elastic_daemon.vllm_compat.config import defaults


def count(ranks: int, requested: int | None = None, device: str = "cuda", **features: Any) -> int:
    args: Any = SimpleNamespace(api_server_count=requested, enable_server_load_tracking=features.get("tracked", False))
    config: Any = SimpleNamespace(
        device_config=SimpleNamespace(device_type=device),
        kv_transfer_config=None,
        observability_config=SimpleNamespace(otlp_traces_endpoint=features.get("traces")),
        model_config=SimpleNamespace(multimodal_config=features.get("media")),
    )
    return defaults.resolve_api_server_count(args, config, ranks)


@pytest.fixture(autouse=True)
def sixteen_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(16))


def test_default_is_one_per_gpu_rank_limited_by_cpus() -> None:
    assert [count(ranks) for ranks in (1, 2, 8)] == [1, 2, 4]
    assert count(8, device="cpu") == 1


def test_explicit_count_is_used() -> None:
    assert [count(2, requested) for requested in (0, 1, 6)] == [1, 1, 6]
    assert count(1, 3, "cpu") == 3


@pytest.mark.parametrize("requested", [None, 4])
def test_some_features_force_a_single_server(requested: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    with capture_logs() as logs:
        assert count(8, requested, tracked=True) == count(8, requested, traces="http://127.0.0.1:4317") == 1
        monkeypatch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
        assert count(8, requested) == 1
    replaced = [("flag_replaced", "--api-server-count 4")] * 3 if requested else []
    assert [(line["event"], line["flag"]) for line in logs] == replaced


def test_gpu_video_decoding_forces_a_single_server() -> None:
    """vLLM divides the decoder's memory by the server count, which it does not know here."""
    assert count(8, media=MultiModalConfig()) == 4
    assert count(8, media=MultiModalConfig(mm_ipc_gpu_memory_gb=2)) == 1
    assert count(8, media=MultiModalConfig(media_io_kwargs={"video": {"backend": "pynvvideocodec"}})) == 1
