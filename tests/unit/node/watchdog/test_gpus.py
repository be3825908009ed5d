"""Parsing of the GPU list, and selection of GPUs by CUDA_VISIBLE_DEVICES."""

import json
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.node.watchdog.gpus import GpuAllowList, GpuListing, ListedGpu


def parse(*lines: dict[str, Any]) -> GpuListing:
    listing = GpuListing()
    for line in lines:
        listing.parse_line(json.dumps(line).encode())
    return listing


def node(*uuids: str | None) -> list[ListedGpu]:
    """Return one GPU per slot. None stands for an unreadable GPU."""
    return [ListedGpu(index, uuid, f"slot-{index}" if uuid else None) for index, uuid in enumerate(uuids)]


def test_listing_is_complete_when_every_gpu_has_responded() -> None:
    first = {"index": 2, "uuid": "GPU-c", "slot": None}
    assert not parse(first).complete
    listing = parse({"count": 3}, first, {"index": 0, "uuid": "GPU-a", "slot": "slot-0"})
    assert (listing.complete, listing.any_readable) == (False, True)
    assert listing.gpus == (ListedGpu(0, "GPU-a", "slot-0"), ListedGpu(1), ListedGpu(2, "GPU-c"))
    assert listing.unreadable == {"1": "no answer"}
    listing.parse_line(b'{"index": 1, "error": "GPU is lost"}\n')
    assert (listing.complete, listing.unreadable) == (True, {"1": "GPU is lost"})


def test_empty_and_unreadable_listings() -> None:
    assert (parse().gpus, parse().complete, parse().any_readable) == ((), False, False)
    assert parse({"count": 0}).complete
    listing = parse({"count": 1}, {"index": 0, "error": "GPU is lost"})
    assert (listing.complete, listing.any_readable) == (True, False)


@pytest.mark.parametrize("line", [b"", b"{", b"3", b"[]", b"{}", b'{"index": 1}', b'{"count": "many"}'])
def test_malformed_lines_raise(line: bytes) -> None:
    with pytest.raises((ValueError, KeyError, TypeError)):
        GpuListing().parse_line(line)


@pytest.mark.parametrize(
    ("variable", "selected"),
    [
        (None, ("GPU-aa", "GPU-ab", "GPU-b")),
        ("2,0", ("GPU-b", "GPU-aa")),
        ("2,2", ("GPU-b",)),
        ("GPU-b, GPU-ab", ("GPU-b", "GPU-ab")),
        ("GPU-gone,GPU-b", ("GPU-b",)),
        ("GPU-gone", ()),
        ("1,7,0", ("GPU-ab", "GPU-aa")),
        ("0,-1,1", ("GPU-aa",)),
        ("GPU-a", None),
        ("", None),
        ("-1", None),
        ("MIG-b9f0", None),
    ],
)
def test_cuda_visible_devices(variable: str | None, selected: tuple[str, ...] | None) -> None:
    assert GpuAllowList(variable).initialize(node("GPU-aa", "GPU-ab", "GPU-b")) == selected


@pytest.mark.parametrize(
    ("variable", "selected"),
    [
        (None, ("GPU-a", "GPU-c")),
        ("0,1,2", ("GPU-a", "GPU-c")),
        ("2", ("GPU-c",)),
        ("1", ()),
        ("GPU-b,GPU-c", ("GPU-c",)),
    ],
)
def test_unreadable_gpu_hides_no_other(variable: str | None, selected: tuple[str, ...]) -> None:
    assert GpuAllowList(variable).initialize(node("GPU-a", None, "GPU-c")) == selected


def admitted(variable: str | None, start: Sequence[ListedGpu], later: Sequence[ListedGpu]) -> list[str | None]:
    allowed = GpuAllowList(variable)
    allowed.initialize(start)
    first = [gpu.uuid for gpu in allowed.filter(later)]
    assert [gpu.uuid for gpu in allowed.filter(later)] == first, "filtering is idempotent"
    return first


START = node("GPU-a", "GPU-b", "GPU-c", "GPU-d")


def test_all_gpus_are_allowed_without_the_variable() -> None:
    later = [*START, ListedGpu(4, "GPU-new", "slot-4"), ListedGpu(5, "GPU-newer")]
    assert admitted(None, START, later) == [gpu.uuid for gpu in later]


def test_index_selects_a_pci_address() -> None:
    shifted = [ListedGpu(0, "GPU-a", "slot-0"), ListedGpu(1, "GPU-c", "slot-2"), ListedGpu(2, "GPU-d", "slot-3")]
    assert admitted("0,1", START, shifted) == ["GPU-a"]
    replaced = node("GPU-a", "GPU-new", "GPU-c", "GPU-newer")
    assert admitted("0,1", START, replaced) == ["GPU-a", "GPU-new"]


def test_uuid_selects_that_gpu_in_any_slot() -> None:
    assert admitted("GPU-b", START, node("GPU-a", "GPU-new", "GPU-b")) == ["GPU-b"]
    assert admitted("GPU-e,GPU-b", START, [*START, ListedGpu(4, "GPU-e", "slot-4")]) == ["GPU-b", "GPU-e"]


def test_without_pci_addresses_no_replacement_is_admitted() -> None:
    start = [ListedGpu(0, "GPU-a"), ListedGpu(1, "GPU-b")]
    assert admitted("0", start, [ListedGpu(0, "GPU-new"), ListedGpu(1, "GPU-b")]) == []
    assert admitted("0", start, start) == ["GPU-a"]


def test_gpu_unreadable_at_startup_is_admitted_later() -> None:
    start = node("GPU-a", None, "GPU-c", "GPU-d")
    assert admitted("0,1", start, node("GPU-a", "GPU-b", "GPU-c", "GPU-d")) == ["GPU-a", "GPU-b"]
    assert admitted("0,2", start, node("GPU-a", "GPU-b", "GPU-c", "GPU-d")) == ["GPU-a", "GPU-c"]
    both = node("GPU-a", None, None, "GPU-d")
    assert admitted("0,1", both, node("GPU-a", "GPU-b", "GPU-c", "GPU-d")) == ["GPU-a", "GPU-b"]


def test_new_gpu_fills_vacancy_of_missing_index() -> None:
    start = [ListedGpu(0, "GPU-a", "slot-0"), ListedGpu(1, "GPU-c", "slot-2")]
    complete = node("GPU-a", "GPU-b", "GPU-c", "GPU-d")
    assert admitted("0,1,2", start, complete) == ["GPU-a", "GPU-b", "GPU-c"], (
        "one vacancy, which the first new GPU fills"
    )
    allowed = GpuAllowList("0,1,2")
    allowed.initialize(start)
    assert [gpu.uuid for gpu in allowed.filter(complete)] == ["GPU-a", "GPU-b", "GPU-c"]
    newest = node("GPU-a", "GPU-newest", "GPU-c", "GPU-d")
    assert [gpu.uuid for gpu in allowed.filter(newest)] == ["GPU-a", "GPU-newest", "GPU-c"], "the slot stays allowed"


def test_mig_selection_admits_no_whole_gpu() -> None:
    assert admitted("MIG-b9f0", START, START) == []


def test_first_list_replaces_failed_discovery() -> None:
    allowed = GpuAllowList("1")
    assert [gpu.uuid for gpu in allowed.filter(reversed(START))] == ["GPU-b"]
    assert [gpu.uuid for gpu in allowed.filter(node("GPU-new", "GPU-newer"))] == ["GPU-newer"]


def test_new_foreign_gpu_is_reported_once() -> None:
    allowed = GpuAllowList("0")
    allowed.initialize(START)
    assert not any(map(allowed.record_foreign, START[1:])), "they were there at the start"
    assert [allowed.record_foreign(ListedGpu(4, "GPU-new", "slot-4")) for _ in range(2)] == [True, False]


slots = st.integers(0, 5)
lists = st.dictionaries(slots, st.sampled_from([f"GPU-{name}" for name in "abcdefgh"]), max_size=6).map(
    lambda by_slot: [
        ListedGpu(index, uuid, f"slot-{slot}")
        for index, (slot, uuid) in enumerate(
            sorted({uuid: (slot, uuid) for slot, uuid in sorted(by_slot.items())}.values())
        )
    ]
)


@given(lists, st.lists(st.integers(0, 5), min_size=1, max_size=6, unique=True), st.lists(lists, max_size=6))
def test_foreign_slots_are_never_used(start: list[ListedGpu], indices: list[int], later: list[list[ListedGpu]]) -> None:
    allowed = GpuAllowList(",".join(map(str, indices)))
    initial = allowed.initialize(start) or ()
    allowed_slots = {gpu.slot for gpu in start if gpu.index in indices}
    foreign_slots = {gpu.slot for gpu in start} - allowed_slots
    assert initial == tuple(start[index].uuid for index in indices if index < len(start))
    new_slots: set[str | None] = set()
    for listed in later:
        for gpu in allowed.filter(listed):
            assert gpu.slot not in foreign_slots or gpu.uuid in initial, "only a moved GPU may be in a foreign slot"
            if gpu.uuid not in initial and gpu.slot not in allowed_slots:
                new_slots.add(gpu.slot)
    assert len(new_slots) <= sum(index >= len(start) for index in indices), "as many as were missing at the start"
