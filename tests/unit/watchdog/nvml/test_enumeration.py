"""GPU slots, and the NVML indices that can be opened without touching an isolated GPU."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from watchdog.nvml.enumeration import assign_slot, find_safe_indices, format_gpu_slots, parse_gpu_slots


def slot(number: int) -> str:
    return f"00000000:{number:02X}:00.0"


def test_gpu_slots_round_trip() -> None:
    gpu_slots = {"GPU-b": slot(0xC1), "GPU-a": None, "index:3": None}
    assert format_gpu_slots(gpu_slots) == "GPU-a,GPU-b@00000000:C1:00.0,index:3"
    assert parse_gpu_slots(format_gpu_slots(gpu_slots)) == gpu_slots
    assert parse_gpu_slots("") == {}


def test_replaced_gpu_loses_its_slot() -> None:
    gpu_slots: dict[str, str | None] = {}
    assign_slot(gpu_slots, "GPU-old", slot(1))
    assign_slot(gpu_slots, "GPU-old", None)
    assert gpu_slots == {"GPU-old": slot(1)}, "None does not erase a known slot"
    assign_slot(gpu_slots, "GPU-new", slot(1))
    assert gpu_slots == {"GPU-old": None, "GPU-new": slot(1)}


@pytest.mark.parametrize(
    ("opened", "isolated", "safe"),
    [
        ({}, {}, [0, 1, 2, 3]),
        ({0: slot(1), 2: slot(3)}, {}, [1, 3]),
        ({0: slot(1), 2: slot(3)}, {"GPU-x": slot(2)}, [3]),
        ({0: slot(1), 2: slot(3)}, {"GPU-x": slot(2), "index:3": None}, []),
        ({0: slot(1)}, {"GPU-x": slot(3)}, []),  # it may be any of the other three
        ({0: slot(1), 2: slot(3)}, {"GPU-x": None}, []),
        ({0: slot(3), 2: slot(1)}, {"GPU-x": slot(2)}, []),  # the indices are not in bus order
    ],
)
def test_safe_indices(opened: dict[int, str | None], isolated: dict[str, str | None], safe: list[int]) -> None:
    assert find_safe_indices(4, opened, isolated) == safe


@given(st.sets(st.integers(0, 31), min_size=1, max_size=12), st.data())
def test_safe_indices_never_include_an_isolated_gpu(slots: set[int], data: st.DataObject) -> None:
    """Some GPUs are open, some are isolated (and possibly gone), and some are new."""
    bus = sorted(slots)
    opened = data.draw(st.sets(st.sampled_from(bus)))
    isolated = data.draw(st.sets(st.integers(0, 31))) - opened
    by_index = {index: slot(number) for index, number in enumerate(bus) if number in opened}
    safe = find_safe_indices(len(bus), by_index, {f"GPU-{number}": slot(number) for number in isolated})
    assert not {bus[index] for index in safe} & (isolated | opened)
