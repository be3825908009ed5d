"""GPU assignment, probation and barring. The controller's use of the pool is in test_replacement.py."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.capacity.gpu_pool import BARRED_RETRY_S, MAX_BARRED_RETRY_S, REASON_NOT_LISTED, GpuPool
from elastic_daemon.controller.protocol import GpuSeen, VerdictKind
from tests.support.messages import numbers_in

UUIDS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")
PROBATION_S = 2.0


def gpu_list(*fit: str, **unfit: str) -> list[GpuSeen]:
    return [GpuSeen(uuid, True) for uuid in fit] + [
        GpuSeen(f"GPU-{name}", False, reason) for name, reason in unfit.items()
    ]


def pool(*uuids: str, ranks_per_gpu: int = 1, barred: dict[str, str] | None = None) -> GpuPool:
    return GpuPool(uuids, ranks_per_gpu, PROBATION_S, barred)


def place(gpus: GpuPool, rank: int, now: float, *, allow_barred: bool = False) -> str | None:
    """Assign a GPU to a rank without tensor parallelism."""
    return next(iter(gpus.assign(rank, now, allow_barred=allow_barred)), None)


def gpu_of(gpus: GpuPool, rank: int) -> str | None:
    return next(iter(gpus.assigned(rank)), None)


def test_a_suspect_gpu_is_the_last_choice():
    gpus = pool("GPU-a", "GPU-b")
    gpus.update([GpuSeen("GPU-a", True, verdict=VerdictKind.SUSPECT), GpuSeen("GPU-b", True)], 0.0)
    assert [place(gpus, rank, 0.0) for rank in (0, 1)] == ["GPU-b", "GPU-a"]


def test_ranks_get_their_home_gpus_immediately() -> None:
    gpus = pool("GPU-a", "GPU-b", ranks_per_gpu=2)
    assert [place(gpus, rank, 0.0) for rank in (3, 0, 2, 1, 4)] == ["GPU-b", "GPU-a", "GPU-b", "GPU-a", None]


def test_empty_pool_is_known() -> None:
    gpus = pool()
    assert gpus.is_known
    assert place(gpus, 0, 0.0) is None
    gpus.update(gpu_list("GPU-a"), 0.0)
    assert place(gpus, 0, PROBATION_S) == "GPU-a"


def unknown_pool(*started: int) -> GpuPool:
    """Return an unknown pool in which these ranks have started."""
    gpus = GpuPool(None, 1, PROBATION_S)
    assert [place(gpus, rank, 0.0) for rank in started] == [None] * len(started)
    return gpus


def test_unknown_pool_assigns_no_gpus() -> None:
    gpus = unknown_pool(0)
    gpus.update(gpu_list("GPU-a"), 0.0)
    assert not gpus.is_known
    assert (gpu_of(gpus, 0), place(gpus, 0, 100.0)) == (None, None)


@pytest.mark.parametrize("listed_first", [True, False])
def test_pool_is_learned_once_all_ranks_report_their_gpus(listed_first: bool) -> None:
    gpus = unknown_pool(0, 1)
    if listed_first:
        gpus.update(gpu_list("GPU-a", "GPU-b", "GPU-spare", d="hot"), 1.0)
    gpus.set_rank_gpu(1, "GPU-a")
    if not listed_first:
        gpus.update(gpu_list("GPU-a", "GPU-b", "GPU-spare", d="hot"), 1.0)
    assert not gpus.is_known, "rank 0 may be on any of them"
    gpus.set_rank_gpu(0, "GPU-b")
    assert gpus.is_known
    assert (gpu_of(gpus, 0), gpu_of(gpus, 1)) == ("GPU-b", "GPU-a")
    assert [gpus.unusable_reason(uuid) for uuid in ("GPU-a", "GPU-b", "GPU-spare", "GPU-d")] == ["", "", "", "hot"]
    assert place(gpus, 2, 1.0) is None, "the spare GPU is on probation"
    assert place(gpus, 2, 1.0 + PROBATION_S) == "GPU-spare"
    gpus.set_rank_gpu(0, "GPU-elsewhere")
    assert place(gpus, 0, 1.0) == "GPU-b", "as if it had been known from the start"


def test_rank_that_died_before_reporting_is_placed_from_other_reports() -> None:
    gpus = unknown_pool(0, 1)
    gpus.update(gpu_list("GPU-a", "GPU-b"), 1.0)
    gpus.set_rank_gpu(0, "GPU-a")
    assert place(gpus, 1, 1.0 + PROBATION_S) == "GPU-b"
    gpus = unknown_pool(0, 1)
    gpus.update(gpu_list("GPU-a", "GPU-b"), 1.0)
    gpus.set_rank_gpu(0, "GPU-a")
    gpus.unassign(1)
    gpus.update(gpu_list("GPU-a", "GPU-b"), 2.0)
    assert gpus.is_known


def test_list_without_a_ranks_gpu_is_not_adopted() -> None:
    gpus = unknown_pool(0)
    gpus.set_rank_gpu(0, "GPU-part-of-another")
    gpus.update(gpu_list("GPU-a"), 1.0)
    assert not gpus.is_known
    assert gpu_of(gpus, 0) is None
    gpus.update([], 1.0)
    assert not gpus.is_known


def test_rank_on_an_unfit_gpu_gets_a_spare() -> None:
    gpus = pool("GPU-a", "GPU-b", "GPU-spare")
    for rank in (0, 1):
        place(gpus, rank, 0.0)
    gpus.update(gpu_list("GPU-a", "GPU-spare", b="xid 79"), 1.0)
    assert gpus.unusable_reason("GPU-b") == "xid 79"
    assert place(gpus, 1, 1.0) == "GPU-spare", "a GPU from the initial list needs no probation"
    gpus.update(gpu_list("GPU-a", "GPU-spare", "GPU-b"), 2.0)
    assert place(gpus, 1, 10.0) == "GPU-spare", "it stays where it is"


def test_new_or_recovered_gpu_is_on_probation() -> None:
    gpus = pool("GPU-a")
    place(gpus, 0, 0.0)
    gpus.update(gpu_list("GPU-new"), 1.0)
    assert gpus.unusable_reason("GPU-a") == REASON_NOT_LISTED
    assert place(gpus, 0, 1.0) is None
    assert gpus.next_usable_at(1.0) == 1.0 + PROBATION_S
    assert gpus.count_assignable({0}) == 1, "once the probation is over"
    gpus.update(gpu_list("GPU-new"), 2.0)
    assert gpus.next_usable_at(2.0) == 1.0 + PROBATION_S, "a repeated report does not restart the probation"
    gpus.update(gpu_list(new="hot"), 2.5)
    gpus.update(gpu_list("GPU-new"), 3.0)
    assert place(gpus, 0, 4.9) is None, "a failure restarts the probation"
    assert place(gpus, 0, 5.0) == "GPU-new"


def test_verdict_applies_until_the_gpu_is_reported_fit() -> None:
    gpus = pool("GPU-a")
    gpus.mark_unhealthy("GPU-a", "xid 48")
    gpus.mark_unhealthy("GPU-elsewhere", "xid 48")
    assert place(gpus, 0, 100.0) is None
    assert gpus.check_capacity({0}).endswith("; GPU-a: xid 48") and "GPU-elsewhere" not in gpus.check_capacity({0})
    gpus.update(gpu_list("GPU-a"), 100.0)
    assert gpus.unusable_reason("GPU-a") == ""
    assert place(gpus, 0, 100.0 + PROBATION_S) == "GPU-a"


def test_barred_gpu_stays_out_until_released() -> None:
    gpus = pool("GPU-a")
    place(gpus, 0, 0.0)
    gpus.mark_barred("GPU-a", "no rank starts on it", 0.0)
    gpus.update(gpu_list("GPU-a"), 50.0)
    assert gpus.has_barred_gpu(0)
    reason = gpus.unusable_reason("GPU-a")
    assert reason.startswith("no rank starts on it") and "`elastic-daemon release GPU-a`" in reason
    assert (place(gpus, 0, 100.0), gpus.count_assignable({0})) == (None, 0)
    assert gpus.barred_reasons == (f"GPU-a: {reason}",)
    assert gpus.release("GPU-a")
    assert place(gpus, 0, 100.0) == "GPU-a"
    assert not gpus.release("GPU-a")
    assert not gpus.release("GPU-elsewhere")
    assert (gpus.barred_reasons, gpus.barred) == ((), {})


def test_previously_barred_gpus_stay_barred() -> None:
    gpus = pool("GPU-a", "GPU-b", barred={"GPU-a": "no rank starts on it", "GPU-new": "nor on this one"})
    assert [place(gpus, rank, 0.0) for rank in (0, 1)] == ["GPU-b", None]
    reason = gpus.unusable_reason("GPU-a")
    assert reason.startswith("no rank starts on it") and "`elastic-daemon release GPU-a`" in reason
    assert gpus.barred_reasons == (f"GPU-a: {reason}",), "a missing GPU is not listed"
    gpus.update(gpu_list("GPU-a", "GPU-b", "GPU-new"), 1.0)
    assert (place(gpus, 1, 100.0), gpus.count_assignable({1})) == (None, 0)
    assert gpus.release("GPU-new")
    assert place(gpus, 1, 100.0) == "GPU-new"
    assert dict(gpus.barred) == {"GPU-a": "no rank starts on it"}


def test_barred_gpu_is_retried_with_backoff_as_a_last_resort() -> None:
    gpus = pool("GPU-a", "GPU-b", barred={"GPU-a": "no rank starts on it"})
    assert place(gpus, 0, 0.0, allow_barred=True) == "GPU-b", "the others go first"
    assert place(gpus, 1, 0.0, allow_barred=True) == "GPU-a", "barred before the daemon started"
    at, delays = 0.0, []
    for _ in range(7):
        assert place(gpus, 1, at, allow_barred=True) is None
        assert gpus.next_usable_at(at) is None
        retry_at = gpus.next_usable_at(at, allow_barred=True)
        assert retry_at is not None and place(gpus, 1, retry_at, allow_barred=True) == "GPU-a"
        delays.append(retry_at - at)
        at = retry_at
    assert delays == [20.0, 40.0, 80.0, 160.0, *[MAX_BARRED_RETRY_S] * 3]

    gpus = pool("GPU-a")
    gpus.mark_barred("GPU-a", "no rank starts on it", 5.0)
    assert gpus.next_usable_at(5.0, allow_barred=True) == 5.0 + BARRED_RETRY_S, "the first retry is delayed too"
    gpus.mark_unhealthy("GPU-a", "xid 79")
    assert gpus.next_usable_at(5.0, allow_barred=True) is None, "an unhealthy GPU is not retried"


def test_failing_rank_moves_to_a_free_gpu() -> None:
    gpus = pool("GPU-a", "GPU-b", "GPU-c")
    assert [place(gpus, rank, 0.0) for rank in (0, 1)] == ["GPU-a", "GPU-b"]
    gpus.prefer_other_gpus(0)
    assert place(gpus, 0, 1.0) == "GPU-c"
    assert place(gpus, 0, 2.0) == "GPU-c", "it stays there"
    gpus.mark_unhealthy("GPU-a", "xid 79")
    gpus.prefer_other_gpus(0)
    assert place(gpus, 0, 3.0) == "GPU-c", "no other is free"


def test_gpu_is_freed_only_when_its_rank_is_unassigned() -> None:
    gpus = pool("GPU-a", "GPU-b")
    for rank in (0, 1):
        place(gpus, rank, 0.0)
    assert (gpus.count_assignable({2}), place(gpus, 2, 1.0)) == (0, None), "a rank that is lost keeps its GPU"
    gpus.unassign(1)
    assert (gpus.count_assignable({2}), gpus.count_assignable({2, 3})) == (1, 1)
    assert place(gpus, 2, 1.0) == "GPU-b"


def tp_pool(*uuids: str, shards: int = 2, per_gpu: int = 1) -> GpuPool:
    """Return a pool for tensor-parallel ranks."""
    return GpuPool(uuids, per_gpu, PROBATION_S, None, shards)


def test_tp_rank_gets_one_gpu_per_shard() -> None:
    gpus = tp_pool(*UUIDS, "GPU-e")
    assert [gpus.assign(rank, 0.0) for rank in (1, 0, 2)] == [UUIDS[2:], UUIDS[:2], ()]
    assert numbers_in(gpus.check_capacity({2, 3})) == [2, 2, 0], "2 ranks, 2 GPUs each, 0 can be placed"
    assert numbers_in(gpus.shortage_reason) == [2]


def test_only_the_failed_gpu_of_a_tp_rank_is_replaced() -> None:
    gpus = tp_pool(*UUIDS, "GPU-spare")
    for rank in (0, 1):
        gpus.assign(rank, 0.0)
    gpus.mark_unhealthy("GPU-c", "xid 79")
    assert gpus.assign(1, 1.0) == ("GPU-d", "GPU-spare")
    gpus.mark_unhealthy("GPU-spare", "xid 79")
    assert gpus.assign(1, 1.0) == ()
    gpus.unassign(0)
    assert gpus.assign(1, 1.0) == ("GPU-d", "GPU-a")


def test_tp_rank_stays_on_one_node() -> None:
    gpus = tp_pool("GPU-a", "GPU-b@two", "GPU-c@two")
    assert gpus.count_assignable({0, 1}) == 1
    assert gpus.assign(0, 0.0) == ("GPU-b@two", "GPU-c@two")
    assert gpus.nodes_by_rank([0]) is None


def test_barred_gpu_completes_a_tp_rank_as_a_last_resort() -> None:
    gpus = tp_pool("GPU-a", "GPU-b")
    gpus.assign(0, 0.0)
    gpus.mark_barred("GPU-b", "no rank starts on it", 0.0)
    assert gpus.assign(0, BARRED_RETRY_S) == ()
    assert gpus.assign(0, BARRED_RETRY_S, allow_barred=True) == ("GPU-a", "GPU-b")
    assert gpus.assign(0, BARRED_RETRY_S, allow_barred=True) == (), "the next retry is delayed"


def test_shards_may_share_a_gpu() -> None:
    gpus = tp_pool("GPU-a", per_gpu=4)
    assert [gpus.assign(rank, 0.0) for rank in (0, 1, 2)] == [("GPU-a", "GPU-a"), ("GPU-a", "GPU-a"), ()]


times = st.floats(0.0, 3.0)
ranks = st.integers(0, 5)
uuids = st.sampled_from([*UUIDS, "GPU-new", "GPU-newer"])
operations = st.one_of(
    st.tuples(st.just("assign"), times, ranks),
    st.tuples(st.just("assign"), times, ranks),
    st.tuples(st.just("unassign"), times, ranks),
    st.tuples(st.just("mark_unhealthy"), times, uuids),
    st.tuples(st.just("mark_barred"), times, uuids),
    st.tuples(st.just("release"), times, uuids),
    st.tuples(st.just("update"), times, st.dictionaries(uuids, st.booleans())),
)


class PoolModel:
    """A pool, together with a reference model of its GPUs."""

    def __init__(self, homes: tuple[str, ...], per_gpu: int, shards: int) -> None:
        self.pool = tp_pool(*homes, shards=shards, per_gpu=per_gpu)
        self.per_gpu, self.shards = per_gpu, shards
        self.now = 0.0
        self.healthy_since = dict.fromkeys(homes, -PROBATION_S)
        self.barred: set[str] = set()
        self.assignments: dict[int, tuple[str, ...]] = {}

    def usable(self, uuid: str) -> bool:
        return uuid not in self.barred and self.now >= self.healthy_since.get(uuid, float("inf")) + PROBATION_S

    def apply(self, operation: str, argument: object) -> None:
        match operation, argument:
            case "assign", int(rank):
                self.assign(rank)
            case "unassign", int(rank):
                self.pool.unassign(rank)
                self.assignments.pop(rank, None)
            case "mark_unhealthy", str(uuid):
                self.pool.mark_unhealthy(uuid, "verdict")
                self.healthy_since.pop(uuid, None)
            case "mark_barred", str(uuid):
                self.pool.mark_barred(uuid, "keeps failing", self.now)
                self.barred.add(uuid)
            case "release", str(uuid):
                self.pool.release(uuid)
                self.barred.discard(uuid)
            case "update", dict(fit):
                self.pool.update([GpuSeen(uuid, fits, "" if fits else "bad") for uuid, fits in fit.items()], self.now)
                healthy = [uuid for uuid, fits in fit.items() if fits]
                self.healthy_since = {uuid: self.healthy_since.get(uuid, self.now) for uuid in healthy}

    def assign(self, rank: int) -> None:
        before, assignable = self.assignments.get(rank, ()), self.pool.count_assignable({rank})
        others = Counter(uuid for other, uuids in self.assignments.items() if other != rank for uuid in uuids)
        free = Counter({uuid: self.per_gpu - others[uuid] for uuid in self.healthy_since if self.usable(uuid)})
        assigned = self.pool.assign(rank, self.now)
        if before and all(map(self.usable, before)):
            assert {*assigned} == {*before}, "an assignment is stable while its GPUs are fit"
        assert (not assigned) == (free.total() < self.shards), f"{assigned} of {free}"
        if assigned:
            assert Counter(assigned) <= free and len(assigned) == self.shards and assignable == 1
            self.assignments[rank] = assigned


@given(st.integers(1, 3), st.integers(1, 3), st.lists(operations, max_size=60))
def test_no_gpu_is_overcommitted_or_used_while_unfit(
    per_gpu: int, shards: int, history: list[tuple[str, float, object]]
) -> None:
    model = PoolModel(UUIDS, per_gpu, shards)
    for operation, elapsed_s, argument in history:
        model.now += elapsed_s
        model.apply(operation, argument)
        in_use = [uuid for rank in range(6) for uuid in model.pool.assigned(rank)]
        assert max(Counter(in_use).values(), default=0) <= per_gpu
        assert {rank: model.pool.assigned(rank) for rank in model.assignments} == model.assignments
        end = model.pool.next_usable_at(model.now)
        assert end is None or end > model.now


@pytest.mark.parametrize("ranks_per_gpu", [1, 2])
def test_count_assignable_matches_assign(ranks_per_gpu: int) -> None:
    gpus = pool(*UUIDS[:2], ranks_per_gpu=ranks_per_gpu)
    wanted = set(range(6))
    assignable = gpus.count_assignable(wanted)
    assert assignable == len([rank for rank in sorted(wanted) if place(gpus, rank, 0.0)]) == 2 * ranks_per_gpu


def test_gpus_beyond_a_nodes_limit_only_replace_failed_ones() -> None:
    gpus = GpuPool(("a", "b", "c", "x@w", "y@w", "z@w"), 1, 0.0, rank_limits={"": 2, "w": 2})
    assert gpus.capacity_by_node() == {"": 2, "w": 2}
    assert [gpus.assign(rank, 0.0) for rank in range(5)] == [("a",), ("b",), ("x@w",), ("y@w",), ()]
    assert gpus.count_spare((), 0.0) == 0 and gpus.check_capacity([4])
    gpus.mark_unhealthy("a", "lost")
    assert (gpus.assign(4, 0.0), gpus.assign(0, 0.0)) == ((), ("c",))
    gpus.set_worker_limits(())  # another agent has taken the name
    assert gpus.capacity_by_node() == {"": 2, "w": 3}
