"""Where GPUs are, and which indices of the driver may be opened beside those that must be left alone."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from watchdog.nvml.enumeration import assign_slot, find_safe_indices, format_gpu_slots, parse_gpu_slots


def slot(number: int) -> str:
    return f"00000000:{number:02X}:00.0"


def test_places_as_text() -> None:
    places = {"GPU-b": slot(0xC1), "GPU-a": None, "index:3": None}
    assert format_gpu_slots(places) == "GPU-a,GPU-b@00000000:C1:00.0,index:3"
    assert parse_gpu_slots(format_gpu_slots(places)) == places
    assert parse_gpu_slots("") == {}


def test_who_is_replaced_is_nowhere() -> None:
    places: dict[str, str | None] = {}
    assign_slot(places, "GPU-old", slot(1))
    assign_slot(places, "GPU-old", None)
    assert places == {"GPU-old": slot(1)}, "known once, known for good"
    assign_slot(places, "GPU-new", slot(1))
    assert places == {"GPU-old": None, "GPU-new": slot(1)}


@pytest.mark.parametrize(
    ("opened", "apart", "free"),
    [
        ({}, {}, [0, 1, 2, 3]),
        ({0: slot(1), 2: slot(3)}, {}, [1, 3]),
        ({0: slot(1), 2: slot(3)}, {"GPU-x": slot(2)}, [3]),
        ({0: slot(1), 2: slot(3)}, {"GPU-x": slot(2), "index:3": None}, []),
        ({0: slot(1)}, {"GPU-x": slot(3)}, []),  # it may be any of the other three
        ({0: slot(1), 2: slot(3)}, {"GPU-x": None}, []),
        ({0: slot(3), 2: slot(1)}, {"GPU-x": slot(2)}, []),  # not in the order of the bus after all
    ],
)
def test_free_indices(opened: dict[int, str | None], apart: dict[str, str | None], free: list[int]) -> None:
    assert find_safe_indices(4, opened, apart) == free


@given(st.sets(st.integers(0, 31), min_size=1, max_size=12), st.data())
def test_no_gpu_that_is_kept_apart_is_touched(slots: set[int], data: st.DataObject) -> None:
    """Some GPUs are open, some must be left alone, some of these are gone, and some are new."""
    bus = sorted(slots)
    opened = data.draw(st.sets(st.sampled_from(bus)))
    apart = data.draw(st.sets(st.integers(0, 31))) - opened
    by_index = {index: slot(number) for index, number in enumerate(bus) if number in opened}
    free = find_safe_indices(len(bus), by_index, {f"GPU-{number}": slot(number) for number in apart})
    assert not {bus[index] for index in free} & (apart | opened)
