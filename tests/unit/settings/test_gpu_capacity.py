"""Tests the default number of ranks on GPUs."""

from pathlib import Path

import pytest

from elastic_daemon.settings import sources
from elastic_daemon.settings.sources import SettingsSources, count_visible_gpus, max_local_ranks

DEVICE_FILES = [*(f"nvidia{number}" for number in range(8)), "nvidiactl", "nvidia-uvm", "null"]


@pytest.mark.parametrize(
    ("visible", "gpus"),
    [
        (None, 8),
        ("0,3", 2),
        ("GPU-1c5bf4a2, GPU-77", 2),
        ("MIG-41b35014", 1),
        ("7,8", 1),
        ("", 0),
        ("-1", 0),
        ("0,-1,1", 1),
    ],
)
def test_gpus_are_counted_from_device_files(visible: str | None, gpus: int) -> None:
    assert count_visible_gpus(DEVICE_FILES, visible) == gpus


@pytest.mark.parametrize(
    ("flags", "ranks_per_gpu", "ranks"),
    [
        ((), 1, 8),
        ((), 2, 16),
        (("--tensor-parallel-size", "8"), 1, 1),
        (("--tensor_parallel_size=4",), 1, 2),
        (("-tp", "8", "--tensor-parallel", "4"), 1, 2),
        (("-tp", "16"), 1, 1),  # vLLM reports the lack of GPUs
        (("-tp", "many"), 1, 8),
        (("-tp",), 1, 8),
    ],
)
def test_tensor_parallelism_reduces_capacity(
    flags: tuple[str, ...], ranks_per_gpu: int, ranks: int, tmp_path: Path
) -> None:
    for name in DEVICE_FILES:
        (tmp_path / name).touch()
    assert max_local_ranks(flags, ranks_per_gpu, {}, tmp_path) == ranks


def test_capacity_is_unknown_without_device_files(tmp_path: Path) -> None:
    assert max_local_ranks((), 1, {}, tmp_path) is None
    assert max_local_ranks((), 1, {}, tmp_path / "nowhere") is None


@pytest.mark.parametrize(
    ("flags", "ranks"),
    [
        ({"device": "cuda"}, 4),
        ({"device": "cuda", "engine_flags": ("--tensor-parallel-size", "8")}, 1),
        ({"device": "cuda", "engine_flags": ("-tp", "8"), "data_parallel_size": 2}, 2),
        ({"device": "cpu", "engine_flags": ("-tp", "8")}, 4),
    ],
)
def test_default_size_is_limited_by_capacity(
    flags: dict[str, object], ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "count_visible_gpus", lambda device_files, visible: 8)
    settings = SettingsSources({"model": "org/model", **flags}, {}).load().settings
    assert settings.data_parallel_size == ranks
    assert settings.losses_to_survive == min(1, ranks - 1)
