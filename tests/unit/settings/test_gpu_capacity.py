"""How many ranks a daemon has on GPUs if nobody gives a number."""

from __future__ import annotations

from pathlib import Path

import pytest

from elastic_daemon.settings import sources
from elastic_daemon.settings.sources import SettingsSources, count_visible_gpus, max_local_ranks

EIGHT = [*(f"nvidia{number}" for number in range(8)), "nvidiactl", "nvidia-uvm", "null"]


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
def test_gpus_are_counted_by_their_devices(visible: str | None, gpus: int) -> None:
    assert count_visible_gpus(EIGHT, visible) == gpus


@pytest.mark.parametrize(
    ("flags", "ranks_per_gpu", "ranks"),
    [
        ((), 1, 8),
        ((), 2, 16),
        (("--tensor-parallel-size", "8"), 1, 1),
        (("--tensor_parallel_size=4",), 1, 2),
        (("-tp", "8", "--tensor-parallel", "4"), 1, 2),
        (("-tp", "16"), 1, 1),  # vLLM says that there are too few
        (("-tp", "many"), 1, 8),
        (("-tp",), 1, 8),
    ],
)
def test_ranks_of_several_gpus_are_fewer(
    flags: tuple[str, ...], ranks_per_gpu: int, ranks: int, tmp_path: Path
) -> None:
    for name in EIGHT:
        (tmp_path / name).touch()
    assert max_local_ranks(flags, ranks_per_gpu, {}, tmp_path) == ranks


def test_without_devices_there_is_no_telling(tmp_path: Path) -> None:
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
def test_the_default_is_no_more_than_there_is_room_for(
    flags: dict[str, object], ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "count_visible_gpus", lambda nodes, visible: 8)
    settings = SettingsSources({"model": "org/model", **flags}, {}).load().settings
    assert settings.data_parallel_size == ranks
    assert settings.losses_to_survive == min(1, ranks - 1)
