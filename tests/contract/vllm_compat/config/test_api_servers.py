"""How many processes speak with clients: as many as asked for, or as stock vLLM starts, unless one has to know all."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from structlog.testing import capture_logs
from vllm.config import MultiModalConfig

from elastic_daemon.vllm_compat.config import defaults


def count(ranks: int, asked: int | None = None, device: str = "cuda", **more: Any) -> int:
    args: Any = SimpleNamespace(api_server_count=asked, enable_server_load_tracking=more.get("tracked", False))
    config: Any = SimpleNamespace(
        device_config=SimpleNamespace(device_type=device),
        kv_transfer_config=None,
        observability_config=SimpleNamespace(otlp_traces_endpoint=more.get("traces")),
        model_config=SimpleNamespace(multimodal_config=more.get("media")),
    )
    return defaults.resolve_api_server_count(args, config, ranks)


@pytest.fixture(autouse=True)
def processors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(16))


def test_there_is_one_for_each_rank_on_gpus_where_processors_are_left() -> None:
    assert [count(ranks) for ranks in (1, 2, 8)] == [1, 2, 4]
    assert count(8, device="cpu") == 1


def test_what_is_asked_for_counts() -> None:
    assert [count(2, asked) for asked in (0, 1, 6)] == [1, 1, 6]
    assert count(1, 3, "cpu") == 3


@pytest.mark.parametrize("asked", [None, 4])
def test_one_has_to_know_all_requests(asked: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    with capture_logs() as logs:
        assert count(8, asked, tracked=True) == count(8, asked, traces="http://127.0.0.1:4317") == 1
        monkeypatch.setenv("VLLM_ENABLE_RESPONSES_API_STORE", "1")
        assert count(8, asked) == 1
    assert [(one["event"], one["flag"]) for one in logs] == [("flag_replaced", "--api-server-count 4")] * 3 * bool(
        asked
    )


def test_only_one_decodes_on_a_gpu() -> None:
    """vLLM would divide the memory by a number of servers that it is not told here."""
    assert count(8, media=MultiModalConfig()) == 4
    assert count(8, media=MultiModalConfig(mm_ipc_gpu_memory_gb=2)) == 1
    assert count(8, media=MultiModalConfig(media_io_kwargs={"video": {"backend": "pynvvideocodec"}})) == 1
