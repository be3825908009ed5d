"""Which GPU a rank gets, and when. What the controller makes of it: test_scaling.py."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.gpu_pool import BARRED_RETRY_S, MAX_BARRED_RETRY_S, REASON_NOT_LISTED, GpuPool
from elastic_daemon.controller.protocol import GpuSeen

UUIDS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")
BARRED = "no rank starts on it (`elastic-daemon release GPU-a` lets it be tried again)"
PROBATION_S = 2.0


def seen(*fit: str, **unfit: str) -> list[GpuSeen]:
    return [GpuSeen(uuid, True) for uuid in fit] + [GpuSeen(f"GPU-{name}", False, why) for name, why in unfit.items()]


def pool(*uuids: str, ranks_per_gpu: int = 1, barred: dict[str, str] | None = None) -> GpuPool:
    return GpuPool(uuids, ranks_per_gpu, PROBATION_S, barred)


def place(gpus: GpuPool, rank: int, now: float, *, in_need: bool = False) -> str | None:
    """Where a rank of one process is put."""
    return next(iter(gpus.assign(rank, now, allow_barred=in_need)), None)


def gpu_of(gpus: GpuPool, rank: int) -> str | None:
    return next(iter(gpus.assigned(rank)), None)


def test_ranks_get_their_homes_at_once() -> None:
    gpus = pool("GPU-a", "GPU-b", ranks_per_gpu=2)
    assert [place(gpus, rank, 0.0) for rank in (3, 0, 2, 1, 4)] == ["GPU-b", "GPU-a", "GPU-b", "GPU-a", None]


def test_no_gpu_is_not_the_same_as_none_that_is_known() -> None:
    gpus = pool()
    assert gpus.is_known
    assert place(gpus, 0, 0.0) is None
    gpus.update(seen("GPU-a"), 0.0)
    assert place(gpus, 0, PROBATION_S) == "GPU-a"


def unknown(*started: int) -> GpuPool:
    """Ranks start before anything is known of GPUs."""
    gpus = GpuPool(None, 1, PROBATION_S)
    assert [place(gpus, rank, 0.0) for rank in started] == [None] * len(started)
    return gpus


def test_where_gpus_are_not_known_no_rank_is_on_one() -> None:
    gpus = unknown(0)
    gpus.update(seen("GPU-a"), 0.0)
    assert not gpus.is_known
    assert (gpu_of(gpus, 0), place(gpus, 0, 100.0)) == (None, None)


@pytest.mark.parametrize("heard_first", [True, False])
def test_they_are_learned_once_all_ranks_have_said_where_they_are(heard_first: bool) -> None:
    gpus = unknown(0, 1)
    if heard_first:
        gpus.update(seen("GPU-a", "GPU-b", "GPU-spare", d="hot"), 1.0)
    gpus.set_rank_gpu(1, "GPU-a")
    if not heard_first:
        gpus.update(seen("GPU-a", "GPU-b", "GPU-spare", d="hot"), 1.0)
    assert not gpus.is_known, "rank 0 may be on any of them"
    gpus.set_rank_gpu(0, "GPU-b")
    assert gpus.is_known
    assert (gpu_of(gpus, 0), gpu_of(gpus, 1), gpus.unusable_reasons) == ("GPU-b", "GPU-a", ("GPU-d: hot",))
    assert place(gpus, 2, 1.0) is None, "it has not been watched for long"
    assert place(gpus, 2, 1.0 + PROBATION_S) == "GPU-spare"
    gpus.set_rank_gpu(0, "GPU-elsewhere")
    assert place(gpus, 0, 1.0) == "GPU-b", "as if it had been known from the start"


def test_one_that_died_without_a_word_is_placed_by_what_the_others_say() -> None:
    gpus = unknown(0, 1)
    gpus.update(seen("GPU-a", "GPU-b"), 1.0)
    gpus.set_rank_gpu(0, "GPU-a")
    assert place(gpus, 1, 1.0 + PROBATION_S) == "GPU-b"
    gpus = unknown(0, 1)
    gpus.update(seen("GPU-a", "GPU-b"), 1.0)
    gpus.set_rank_gpu(0, "GPU-a")
    gpus.unassign(1)
    gpus.update(seen("GPU-a", "GPU-b"), 2.0)
    assert gpus.is_known


def test_a_list_without_the_gpu_of_a_rank_teaches_nothing() -> None:
    gpus = unknown(0)
    gpus.set_rank_gpu(0, "GPU-part-of-another")
    gpus.update(seen("GPU-a"), 1.0)
    assert not gpus.is_known
    assert gpu_of(gpus, 0) is None
    gpus.update([], 1.0)
    assert not gpus.is_known


def test_a_rank_whose_gpu_is_not_fit_gets_a_spare_one() -> None:
    gpus = pool("GPU-a", "GPU-b", "GPU-spare")
    for rank in (0, 1):
        place(gpus, rank, 0.0)
    gpus.update(seen("GPU-a", "GPU-spare", b="xid 79"), 1.0)
    assert gpus.unusable_reason("GPU-b") == "xid 79"
    assert place(gpus, 1, 1.0) == "GPU-spare", "it was there from the start: without probation"
    gpus.update(seen("GPU-a", "GPU-spare", "GPU-b"), 2.0)
    assert place(gpus, 1, 10.0) == "GPU-spare", "it stays where it is"


def test_one_that_appears_or_comes_back_is_on_probation() -> None:
    gpus = pool("GPU-a")
    place(gpus, 0, 0.0)
    gpus.update(seen("GPU-new"), 1.0)
    assert gpus.unusable_reason("GPU-a") == REASON_NOT_LISTED
    assert place(gpus, 0, 1.0) is None
    assert gpus.next_usable_at(1.0) == 1.0 + PROBATION_S
    assert gpus.count_assignable({0}) == 1, "once the probation is over"
    gpus.update(seen("GPU-new"), 2.0)
    assert gpus.next_usable_at(2.0) == 1.0 + PROBATION_S, "to be seen again does not begin it anew"
    gpus.update(seen(new="hot"), 2.5)
    gpus.update(seen("GPU-new"), 3.0)
    assert place(gpus, 0, 4.9) is None, "it does after a lapse"
    assert place(gpus, 0, 5.0) == "GPU-new"


def test_a_verdict_condemns_until_the_watchdog_finds_it_fit() -> None:
    gpus = pool("GPU-a")
    gpus.mark_unhealthy("GPU-a", "xid 48")
    gpus.mark_unhealthy("GPU-elsewhere", "xid 48")
    assert place(gpus, 0, 100.0) is None
    assert gpus.unusable_reasons == ("GPU-a: xid 48",)
    gpus.update(seen("GPU-a"), 100.0)
    assert gpus.unusable_reason("GPU-a") == ""
    assert place(gpus, 0, 100.0 + PROBATION_S) == "GPU-a"


def test_a_barred_one_stays_out_until_it_is_released_however_fit_it_is() -> None:
    gpus = pool("GPU-a")
    place(gpus, 0, 0.0)
    gpus.mark_barred("GPU-a", "no rank starts on it", 0.0)
    gpus.update(seen("GPU-a"), 50.0)
    assert gpus.has_barred_gpu(0)
    assert gpus.unusable_reason("GPU-a") == BARRED
    assert (place(gpus, 0, 100.0), gpus.count_assignable({0})) == (None, 0)
    assert gpus.barred_reasons == (f"GPU-a: {BARRED}",)
    assert gpus.release("GPU-a")
    assert place(gpus, 0, 100.0) == "GPU-a"
    assert not gpus.release("GPU-a")
    assert not gpus.release("GPU-elsewhere")
    assert (gpus.barred_reasons, gpus.barred) == ((), {})


def test_what_was_barred_in_an_earlier_life_stays_so_wherever_it_comes_from() -> None:
    gpus = pool("GPU-a", "GPU-b", barred={"GPU-a": "no rank starts on it", "GPU-new": "nor on this one"})
    assert [place(gpus, rank, 0.0) for rank in (0, 1)] == ["GPU-b", None]
    assert gpus.unusable_reason("GPU-a") == BARRED
    assert gpus.barred_reasons == (f"GPU-a: {BARRED}",), "the other is not there"
    gpus.update(seen("GPU-a", "GPU-b", "GPU-new"), 1.0)
    assert (place(gpus, 1, 100.0), gpus.count_assignable({1})) == (None, 0)
    assert gpus.release("GPU-new")
    assert place(gpus, 1, 100.0) == "GPU-new"
    assert dict(gpus.barred) == {"GPU-a": "no rank starts on it"}


def test_in_need_a_barred_one_is_tried_now_and_then() -> None:
    gpus = pool("GPU-a", "GPU-b", barred={"GPU-a": "no rank starts on it"})
    assert place(gpus, 0, 0.0, in_need=True) == "GPU-b", "the others go first"
    assert place(gpus, 1, 0.0, in_need=True) == "GPU-a", "barred in an earlier life: what was wrong may be over"
    at, pauses = 0.0, []
    for _ in range(7):
        assert place(gpus, 1, at, in_need=True) is None
        assert gpus.next_usable_at(at) is None
        again = gpus.next_usable_at(at, allow_barred=True)
        assert again is not None and place(gpus, 1, again, in_need=True) == "GPU-a"
        pauses.append(again - at)
        at = again
    assert pauses == [20.0, 40.0, 80.0, 160.0, *[MAX_BARRED_RETRY_S] * 3]

    gpus = pool("GPU-a")
    gpus.mark_barred("GPU-a", "no rank starts on it", 5.0)
    assert gpus.next_usable_at(5.0, allow_barred=True) == 5.0 + BARRED_RETRY_S, "not at once again"
    gpus.mark_unhealthy("GPU-a", "xid 79")
    assert gpus.next_usable_at(5.0, allow_barred=True) is None, "what is not fit is of no use"


def test_a_rank_that_failed_too_often_somewhere_goes_elsewhere_if_there_is_room() -> None:
    gpus = pool("GPU-a", "GPU-b", "GPU-c")
    assert [place(gpus, rank, 0.0) for rank in (0, 1)] == ["GPU-a", "GPU-b"]
    gpus.prefer_other_gpus(0)
    assert place(gpus, 0, 1.0) == "GPU-c"
    assert place(gpus, 0, 2.0) == "GPU-c", "it stays there"
    gpus.mark_unhealthy("GPU-a", "xid 79")
    gpus.prefer_other_gpus(0)
    assert place(gpus, 0, 3.0) == "GPU-c", "no other is free"


def test_a_gpu_is_free_again_only_when_its_rank_has_left_for_good() -> None:
    gpus = pool("GPU-a", "GPU-b")
    for rank in (0, 1):
        place(gpus, rank, 0.0)
    assert (gpus.count_assignable({2}), place(gpus, 2, 1.0)) == (0, None), "a rank that is lost keeps its GPU"
    gpus.unassign(1)
    assert (gpus.count_assignable({2}), gpus.count_assignable({2, 3})) == (1, 1)
    assert place(gpus, 2, 1.0) == "GPU-b"


def shared_out(*uuids: str, shards: int = 2, per_gpu: int = 1) -> GpuPool:
    """Ranks have several processes."""
    return GpuPool(uuids, per_gpu, PROBATION_S, None, shards)


def test_a_rank_of_several_processes_has_a_gpu_for_each() -> None:
    gpus = shared_out(*UUIDS, "GPU-e")
    assert [gpus.assign(rank, 0.0) for rank in (1, 0, 2)] == [UUIDS[2:], UUIDS[:2], ()]
    assert gpus.check_capacity({2, 3}) == "2 more ranks need 2 GPUs of one host each, and 0 can have them"
    assert gpus.shortage_reason == "no host has 2 left"


def test_one_that_fails_is_replaced_and_the_others_stay() -> None:
    gpus = shared_out(*UUIDS, "GPU-spare")
    for rank in (0, 1):
        gpus.assign(rank, 0.0)
    gpus.mark_unhealthy("GPU-c", "xid 79")
    assert gpus.assign(1, 1.0) == ("GPU-d", "GPU-spare")
    gpus.mark_unhealthy("GPU-spare", "xid 79")
    assert gpus.assign(1, 1.0) == ()
    gpus.unassign(0)
    assert gpus.assign(1, 1.0) == ("GPU-d", "GPU-a")


def test_its_gpus_are_of_one_host() -> None:
    gpus = shared_out("GPU-a", "GPU-b@two", "GPU-c@two")
    assert gpus.count_assignable({0, 1}) == 1
    assert gpus.assign(0, 0.0) == ("GPU-b@two", "GPU-c@two")
    assert gpus.nodes_by_rank([0]) is None


def test_in_need_a_barred_one_helps_out_the_others() -> None:
    gpus = shared_out("GPU-a", "GPU-b")
    gpus.assign(0, 0.0)
    gpus.mark_barred("GPU-b", "no rank starts on it", 0.0)
    assert gpus.assign(0, BARRED_RETRY_S) == ()
    assert gpus.assign(0, BARRED_RETRY_S, allow_barred=True) == ("GPU-a", "GPU-b")
    assert gpus.assign(0, BARRED_RETRY_S, allow_barred=True) == (), "now and then"


def test_processes_of_a_rank_may_share_a_gpu() -> None:
    gpus = shared_out("GPU-a", per_gpu=4)
    assert [gpus.assign(rank, 0.0) for rank in (0, 1, 2)] == [("GPU-a", "GPU-a"), ("GPU-a", "GPU-a"), ()]


times = st.floats(0.0, 3.0)
ranks = st.integers(0, 5)
uuids = st.sampled_from([*UUIDS, "GPU-new", "GPU-newer"])
happenings = st.one_of(
    st.tuples(st.just("assign"), times, ranks),
    st.tuples(st.just("assign"), times, ranks),
    st.tuples(st.just("forget"), times, ranks),
    st.tuples(st.just("condemn"), times, uuids),
    st.tuples(st.just("bar"), times, uuids),
    st.tuples(st.just("release"), times, uuids),
    st.tuples(st.just("see"), times, st.dictionaries(uuids, st.booleans())),
)


class Observed:
    """A pool, and what is known of its GPUs by what happened to them alone."""

    def __init__(self, homes: tuple[str, ...], per_gpu: int, shards: int) -> None:
        self.pool = shared_out(*homes, shards=shards, per_gpu=per_gpu)
        self.per_gpu, self.shards = per_gpu, shards
        self.now = 0.0
        self.healthy_since = dict.fromkeys(homes, -PROBATION_S)
        self.barred: set[str] = set()
        self.on: dict[int, tuple[str, ...]] = {}

    def usable(self, uuid: str) -> bool:
        return uuid not in self.barred and self.now >= self.healthy_since.get(uuid, float("inf")) + PROBATION_S

    def happen(self, what: str, thing: object) -> None:
        match what, thing:
            case "assign", int(rank):
                self.assign(rank)
            case "forget", int(rank):
                self.pool.unassign(rank)
                self.on.pop(rank, None)
            case "condemn", str(uuid):
                self.pool.mark_unhealthy(uuid, "verdict")
                self.healthy_since.pop(uuid, None)
            case "bar", str(uuid):
                self.pool.mark_barred(uuid, "keeps failing", self.now)
                self.barred.add(uuid)
            case "release", str(uuid):
                self.pool.release(uuid)
                self.barred.discard(uuid)
            case "see", dict(fit):
                self.pool.update([GpuSeen(uuid, fits, "" if fits else "bad") for uuid, fits in fit.items()], self.now)
                there = [uuid for uuid, fits in fit.items() if fits]
                self.healthy_since = {uuid: self.healthy_since.get(uuid, self.now) for uuid in there}

    def assign(self, rank: int) -> None:
        before, room = self.on.get(rank, ()), self.pool.count_assignable({rank})
        others = Counter(uuid for other, uuids in self.on.items() if other != rank for uuid in uuids)
        free = Counter({uuid: self.per_gpu - others[uuid] for uuid in self.healthy_since if self.usable(uuid)})
        got = self.pool.assign(rank, self.now)
        if before and all(map(self.usable, before)):
            assert {*got} == {*before}, "an assignment is stable while its GPUs are fit"
        assert (not got) == (free.total() < self.shards), f"{got} of {free}"
        if got:
            assert Counter(got) <= free and len(got) == self.shards and room == 1
            self.on[rank] = got


@given(st.integers(1, 3), st.integers(1, 3), st.lists(happenings, max_size=60))
def test_no_gpu_gets_too_many_ranks_or_any_that_it_is_not_fit_for(
    per_gpu: int, shards: int, history: list[tuple[str, float, object]]
) -> None:
    world = Observed(UUIDS, per_gpu, shards)
    for what, passes, thing in history:
        world.now += passes
        world.happen(what, thing)
        on = [uuid for rank in range(6) for uuid in world.pool.assigned(rank)]
        assert max(Counter(on).values(), default=0) <= per_gpu
        assert {rank: world.pool.assigned(rank) for rank in world.on} == world.on
        end = world.pool.next_usable_at(world.now)
        assert end is None or end > world.now


@pytest.mark.parametrize("ranks_per_gpu", [1, 2])
def test_there_is_room_for_no_more_than_can_be_assigned(ranks_per_gpu: int) -> None:
    gpus = pool(*UUIDS[:2], ranks_per_gpu=ranks_per_gpu)
    wanted = set(range(6))
    room = gpus.count_assignable(wanted)
    assert room == len([rank for rank in sorted(wanted) if place(gpus, rank, 0.0)]) == 2 * ranks_per_gpu
