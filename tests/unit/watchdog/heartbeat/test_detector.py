"""Which rank the failure detector blames, in simulated schedules and on fixed pages."""

import random
from collections.abc import Mapping
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.watchdog.heartbeat.world import Hang, Where, World, watch
from watchdog.heartbeat.hang_detector import FailureDetector, Finding, FindingKind, FindingReason
from watchdog.heartbeat.layout import WORD_MASK, Granularity, PageSnapshot, Phase, ProcessState
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy

pytestmark = pytest.mark.long

DETECTION_S = 3.0
STALL_S = 0.5
FIRST = st.sampled_from([0, WORD_MASK - 100, WORD_MASK])


def stalls(seed: int, ranks: int, end_s: float, share: float) -> dict[int, list[tuple[float, float]]]:
    """Return half-second stalls of single ranks, and of all ranks at once."""
    rng = random.Random(seed)
    found: dict[int, list[tuple[float, float]]] = {rank: [] for rank in range(ranks)}
    now = rng.uniform(0.0, 1.0)
    while now < end_s:
        stalled = range(ranks) if rng.random() < 0.2 else [rank for rank in range(ranks) if rng.random() < share]
        for rank in stalled:
            found[rank].append((now, STALL_S))
        now += STALL_S + rng.uniform(0.4, 2.0)
    return found


def idle_gaps(seed: int) -> dict[int, float]:
    rng = random.Random(seed)
    return {rng.randrange(300): rng.uniform(0.1, 3.0) for _ in range(3)}


def failures(findings: list[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.kind is not FindingKind.STRAGGLER]


@settings(max_examples=30)
@given(
    seed=st.integers(0, 10_000),
    ranks=st.integers(2, 6),
    work_s=st.floats(0.002, 0.05),
    slowdown=st.floats(1.0, 5.0),
    beats_in_wait=st.booleans(),
    first=FIRST,
)
@pytest.mark.slow
def test_healthy_ranks_are_never_blamed(
    seed: int, ranks: int, work_s: float, slowdown: float, beats_in_wait: bool, first: int
) -> None:
    world = World(
        seed,
        ranks,
        work_s,
        slowdown={seed % ranks: slowdown},
        stalls=stalls(seed, ranks, 14.0, 0.3),
        idle=idle_gaps(seed),
        beats_in_wait=beats_in_wait,
        first=first,
        end_s=14.0,
    )
    reader_stalls = [(time, STALL_S) for time, _ in world.stalls[0]] + [(12.0, 1.5)]
    for now, findings in watch(world, FailureDetector(), reader_stalls=reader_stalls):
        if now < world.end_s:
            assert not failures(findings), (now, findings)


HANGS = [
    (where, stopped, beats_in_wait)
    for where in Where
    for stopped in (False, True)
    for beats_in_wait in (False, True)
    if where is not Where.INSIDE or stopped or beats_in_wait  # otherwise the ranks are indistinguishable
]


@pytest.mark.parametrize(("where", "stopped", "beats_in_wait"), HANGS)
@settings(max_examples=10)
@given(
    seed=st.integers(0, 10_000),
    ranks=st.integers(2, 6),
    work_s=st.floats(0.002, 0.03),
    at=st.integers(0, 200),
    first=FIRST,
)
def test_hung_rank_is_detected_in_time(
    where: Where, stopped: bool, beats_in_wait: bool, seed: int, ranks: int, work_s: float, at: int, first: int
) -> None:
    culprit = seed % ranks
    hang = Hang(culprit, at, where, stopped)
    world = World(seed, ranks, work_s, hangs=(hang,), beats_in_wait=beats_in_wait, first=first, end_s=16.0)
    begin = world.hung_at[culprit]
    within_s = 11.0 if where is Where.IDLE and not stopped else DETECTION_S  # no peer waits for an idle rank
    confirmed_after = None
    for now, findings in watch(world, FailureDetector()):
        if now > begin + within_s + 1.0:
            break
        for finding in failures(findings):
            assert finding.kind is FindingKind.HUNG, (now - begin, finding)
            assert finding.rank == culprit
            assert now >= begin + 1.0
            if finding.confirmed and confirmed_after is None:
                confirmed_after = now - begin
    assert confirmed_after is not None
    assert confirmed_after <= within_s


@settings(max_examples=20)
@given(seed=st.integers(0, 10_000), at=st.integers(0, 150), count=st.integers(1, 3), stopped=st.booleans())
def test_simultaneous_hangs_are_all_detected(seed: int, at: int, count: int, stopped: bool) -> None:
    culprits = set(random.Random(seed).sample(range(5), count))
    world = World(seed, 5, hangs=tuple(Hang(rank, at, stopped=stopped) for rank in culprits), end_s=12.0)
    reported: set[int | None] = set()
    for _, findings in watch(world, FailureDetector()):
        reported |= {finding.rank for finding in failures(findings) if finding.confirmed}
    assert reported == culprits


@pytest.mark.parametrize("slowdown", [3.0, 6.0])
def test_straggler_is_reported_but_not_confirmed(slowdown: float) -> None:
    world = World(5, 4, 0.01, slowdown={2: slowdown}, end_s=12.0)
    reported = []
    for now, findings in watch(world, FailureDetector()):
        if now < world.end_s:
            assert not failures(findings)
            reported += findings
    assert {finding.rank for finding in reported} == {2}
    assert not any(finding.confirmed for finding in reported)
    assert reported[-1].slowdown == pytest.approx(slowdown, rel=0.15)


def find_stragglers(
    work: Mapping[int, int], starved: Mapping[int, int], shared: bool = False, **fields: object
) -> set[int]:
    """Return the stragglers among four ranks, given their compute and starved time per collective in ms."""
    stragglers = StragglerDetector(StragglerPolicy())
    reported: Mapping[int, float] = {}
    for tick in range(200):
        counted: dict[str, object] = {"completed": (tick, tick, 0, 0), "timed": 2 * tick, **fields}
        pages = [
            page(
                rank,
                worked_ns=2 * tick * 10**6 * work.get(rank, 1),
                starved_ns=2 * tick * 10**6 * starved.get(rank, 0),
                **counted,
            )
            for rank in range(4)
        ]
        reported = stragglers.observe(pages, 3, 0.1, shared)
    return set(reported)


@pytest.mark.parametrize("granularity", Granularity)
def test_per_step_counters_detect_no_straggler(granularity: Granularity) -> None:
    """With per-step counters, the host's time includes its waits for the device."""
    reported = find_stragglers({2: 4}, {}, granularity=granularity)
    assert reported == (set() if granularity is Granularity.STEP else {2})


def test_ranks_on_a_shared_gpu_are_not_compared() -> None:
    assert find_stragglers({2: 4}, {}, shared=True, granularity=Granularity.DEVICE) == set()


def test_pages_without_times_detect_no_straggler() -> None:
    assert find_stragglers({2: 4}, {}, timed=0) == set()


def test_starved_device_is_not_a_straggler() -> None:
    assert find_stragglers({2: 4}, {2: 3}, granularity=Granularity.DEVICE) == set()


def test_starved_time_counts_for_peers() -> None:
    """Rank 2 computes for 4 ms. The other devices take as long, because they wait for their hosts."""
    work = dict.fromkeys(range(4), 4)
    assert find_stragglers(work, {0: 3, 1: 3, 3: 3}, granularity=Granularity.DEVICE) == set()


def page(rank: int, **fields: object) -> PageSnapshot:
    values: dict[str, object] = {"incarnation": 10 + rank, "pid": 100 + rank, "epoch": 3, "phase": Phase.DECODE}
    return PageSnapshot(rank, **(values | fields))  # type: ignore[arg-type]


def observe(
    detector: FailureDetector, pages: list[PageSnapshot], seconds: float, beating: frozenset[int] = frozenset()
) -> list[Finding]:
    """Observe the same pages for `seconds`, advancing only the sequence of the `beating` ranks."""
    findings: list[Finding] = []
    start = getattr(detector, "test_now", 0.0)
    for tick in range(int(seconds * 10) + 1):
        detector.test_now = start + tick / 10  # type: ignore[attr-defined]
        seen = [replace(p, sequence=p.sequence + 2 * tick) if p.rank in beating else p for p in pages]
        findings = detector.observe(detector.test_now, seen)  # type: ignore[attr-defined]
    return findings


WAITING = {"entered": (6, 0, 0, 0), "completed": (5, 0, 0, 0)}
BEHIND = {"entered": (5, 0, 0, 0), "completed": (5, 0, 0, 0)}


def test_all_in_the_same_collective_is_a_standstill() -> None:
    [finding] = observe(FailureDetector(), [page(rank, **WAITING) for rank in range(4)], 5.0)
    assert (finding.kind, finding.rank, finding.reason) == (
        FindingKind.STANDSTILL,
        None,
        FindingReason.ALL_IN_SAME_COLLECTIVE,
    )
    assert finding.confirmed


def test_time_with_an_unreachable_node_does_not_count() -> None:
    detector, waiting = FailureDetector(), page(0, **WAITING)
    assert not observe(detector, [waiting, page(1, **BEHIND)], 0.9)
    assert not observe(detector, [waiting, page(1, **BEHIND, process=ProcessState.UNREACHABLE)], 9.0)
    assert not observe(detector, [waiting, page(1, **BEHIND)], 0.9)
    [finding] = observe(detector, [waiting, page(1, **BEHIND)], 3.0)
    assert (finding.kind, finding.rank, finding.confirmed) == (FindingKind.HUNG, 1, True)


def test_intermittently_unreachable_node_does_not_hide_a_hang():
    detector, silent = FailureDetector(), page(0, phase=Phase.PARKED)
    for _ in range(4):
        observe(detector, [silent, page(1, phase=Phase.PARKED, process=ProcessState.UNREACHABLE)], 0.5)
        findings = observe(detector, [silent, page(1, phase=Phase.PARKED)], 20.0, beating=frozenset({1}))
    assert [(finding.rank, finding.reason) for finding in findings] == [(0, FindingReason.SILENT_SLOW_PHASE)]


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.COMPILING])
@pytest.mark.parametrize("stopped", [ProcessState.STOPPED, ProcessState.TP_WORKER_STOPPED])
def test_stopped_member_gets_no_time_for_long_phases(phase, stopped):
    def reported(**fields):
        pages = [page(0, phase=phase, **fields), page(1, phase=Phase.PARKED)]
        return [
            finding.rank
            for finding in observe(FailureDetector(), pages, 5.0, beating=frozenset({1}))
            if finding.confirmed
        ]

    assert reported(process=stopped) == [0]
    assert not reported()
    assert not reported(process=stopped, epoch=0), "no peer waits for a starting rank"


@pytest.mark.parametrize(
    ("epoch", "phases"),
    [
        (0, (Phase.STARTING, Phase.LOADING)),
        (0, (Phase.COMPILING, Phase.COMPILING)),
        (3, (Phase.LOADING, Phase.REGROUPING)),
    ],
    ids=["reading weights", "building kernels", "repair"],
)
def test_phases_that_the_daemon_times_out_have_no_limit(epoch, phases):
    pages = [page(rank, epoch=epoch, phase=phase) for rank, phase in enumerate(phases)]
    assert not observe(FailureDetector(), pages, 1000.0)


def test_compilation_of_a_member_times_out():
    assert observe(FailureDetector(), [page(0, phase=Phase.COMPILING), page(1, **WAITING)], 1000.0)


@pytest.mark.parametrize("tenths", range(8, 22))
def test_unconfirmed_hang_does_not_hide_a_standstill(tenths):
    detector, inside = FailureDetector(), {"entered": (0, 0, 1, 0), "granularity": Granularity.DEVICE}
    pages = [page(0, **inside), page(1, **inside)]
    observe(detector, pages, tenths / 10, beating=frozenset({1}))
    assert any(finding.confirmed for finding in observe(detector, pages, 5.0))


def test_announced_work_does_not_widen_the_limit():
    detector, idle = FailureDetector(), page(0, phase=Phase.DECODE)
    for _ in range(30):
        observe(detector, [replace(idle, allowance_ns=50 * 10**9)], 3.0)
        observe(detector, [idle], 0.5, beating=frozenset({0}))
    [finding] = observe(detector, [replace(idle, process=ProcessState.STOPPED)], 2.0)
    assert finding.confirmed


def test_all_silent_is_a_standstill() -> None:
    [finding] = observe(FailureDetector(), [page(rank, phase=Phase.IDLE) for rank in range(4)], 5.0)
    assert (finding.kind, finding.reason) == (FindingKind.STANDSTILL, FindingReason.ALL_SILENT)


def test_idle_ranks_that_beat_are_not_hung() -> None:
    pages = [page(0, **WAITING), *(page(rank, phase=Phase.IDLE, **BEHIND) for rank in (1, 2))]
    [finding] = observe(FailureDetector(), pages, 5.0, beating=frozenset({1, 2}))
    assert (finding.kind, finding.reason) == (FindingKind.STANDSTILL, FindingReason.NOT_JOINED)


@pytest.mark.parametrize("announcer", [0, 1], ids=["waiting rank", "late rank"])
def test_allowance_of_any_rank_extends_the_limit(announcer):
    pages, detector = [page(0, **WAITING), page(1, **BEHIND)], FailureDetector()
    pages[announcer] = replace(pages[announcer], allowance_ns=20 * 10**9)
    assert observe(detector, pages, 20.0) == []
    assert [(finding.rank, finding.confirmed) for finding in observe(detector, pages, 3.0)] == [(1, True)]


def test_allowance_does_not_apply_to_a_stopped_rank():
    pages = [page(0, **WAITING), page(1, **BEHIND, allowance_ns=20 * 10**9, process=ProcessState.STOPPED)]
    assert [(finding.rank, finding.confirmed) for finding in observe(FailureDetector(), pages, 2.0)] == [(1, True)]


def test_compiling_rank_is_not_hung() -> None:
    pages = [page(0, **WAITING), page(1, **WAITING), page(2, phase=Phase.COMPILING, **BEHIND)]
    assert observe(FailureDetector(), pages, 120.0) == []


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.PARKED, Phase.REGROUPING, Phase.STARTING, Phase.STOPPED])
def test_ranks_outside_the_group_are_not_compared(phase: Phase) -> None:
    pages = [page(0, phase=Phase.IDLE, **WAITING | BEHIND), page(1, phase=phase)]
    assert observe(FailureDetector(), pages, 30.0, beating=frozenset({0})) == []


@pytest.mark.parametrize("completed", [WORD_MASK, 0])
def test_lagging_rank_is_detected_across_counter_wraparound(completed: int) -> None:
    entered = (completed + 1) & WORD_MASK
    waiting = {"entered": (entered, 0, 0, 0), "completed": (completed, 0, 0, 0)}
    behind = {"entered": (completed, 0, 0, 0), "completed": (completed, 0, 0, 0)}
    [finding] = observe(FailureDetector(), [page(0, **waiting), page(1, **behind), page(2, **waiting)], 3.0)
    assert (finding.kind, finding.rank, finding.confirmed) == (FindingKind.HUNG, 1, True)


def test_idle_stalls_just_before_a_beat_are_tolerated() -> None:
    detector = FailureDetector()
    beats = [0.0]
    while beats[-1] < 30.0:
        beats += [beats[-1] + 0.25, beats[-1] + 0.25 + 0.25 + STALL_S]
    for tick in range(280):
        now = tick / 10
        beat_count = sum(beat <= now for beat in beats)
        pages = [page(0, phase=Phase.IDLE, sequence=2 * tick), page(1, phase=Phase.IDLE, sequence=2 * beat_count)]
        assert detector.observe(now, pages) == []


def test_stale_epoch_is_not_compared() -> None:
    pages = [page(0, phase=Phase.IDLE), page(1, epoch=2, phase=Phase.DECODE, process=ProcessState.STOPPED)]
    assert observe(FailureDetector(), pages, 30.0, beating=frozenset({0})) == []


def test_older_incarnation_is_ignored() -> None:
    pages = [page(0, phase=Phase.IDLE), page(1, phase=Phase.IDLE, incarnation=50), page(1, process=ProcessState.GONE)]
    assert observe(FailureDetector(), pages, 10.0, beating=frozenset({0, 1})) == []


def test_death_is_reported_immediately_and_peers_are_not_blamed() -> None:
    detector = FailureDetector()
    observe(detector, [page(0, **WAITING), page(1, **BEHIND)], 0.1)
    pages = [page(0, **WAITING), page(1, process=ProcessState.GONE, **BEHIND)]
    [finding] = observe(detector, pages, 0.0)
    assert (finding.kind, finding.rank, finding.confirmed) == (FindingKind.DEAD, 1, True)
    assert [finding.kind for finding in observe(detector, pages, 10.0)] == [FindingKind.DEAD]


def test_stale_page_is_not_a_death() -> None:
    assert observe(FailureDetector(), [page(0, process=ProcessState.GONE)], 5.0) == []


def test_clean_exit_is_not_a_death() -> None:
    detector = FailureDetector()
    observe(detector, [page(0, phase=Phase.IDLE)], 0.1)
    assert observe(detector, [page(0, phase=Phase.STOPPED, process=ProcessState.GONE)], 1.0) == []


def test_indistinguishable_ranks_are_a_standstill() -> None:
    inside = {"entered": (5, 0, 0, 0), "completed": (4, 0, 0, 0)}
    pages = [page(0, **inside), page(1, **inside), page(2, **WAITING)]
    [finding] = observe(FailureDetector(), pages, 5.0)
    assert (finding.kind, finding.reason) == (FindingKind.STANDSTILL, FindingReason.AMBIGUOUS)


def test_only_rank_in_an_earlier_collective_is_hung() -> None:
    pages = [page(0, entered=(5, 0, 0, 0), completed=(4, 0, 0, 0)), page(1, **WAITING), page(2, **WAITING)]
    [finding] = observe(FailureDetector(), pages, 5.0)
    assert (finding.kind, finding.rank) == (FindingKind.HUNG, 0)


def test_only_rank_in_a_collective_is_hung_while_peers_idle() -> None:
    """The rank stopped in the last collective of the last step, after its peers had received its data."""
    finished = {"phase": Phase.IDLE, "entered": (5, 0, 1, 0), "completed": (5, 0, 1, 0)}
    pages = [page(0, entered=(5, 0, 1, 0), completed=(5, 0, 0, 0)), page(1, **finished), page(2, **finished)]
    [finding] = observe(FailureDetector(), pages, 5.0, beating=frozenset({1, 2}))
    assert (finding.kind, finding.rank, finding.confirmed) == (FindingKind.HUNG, 0, True)


@pytest.mark.parametrize("jump_s", [-5000.0, -0.3, 30.0, 1e9])
def test_clock_jump_blames_no_rank(jump_s: float) -> None:
    detector = FailureDetector()
    pages = [page(0, **WAITING), page(1, **BEHIND)]
    for tick in range(6):
        assert detector.observe(100.0 + tick / 10, pages) == []
    assert detector.observe(100.5 + jump_s, pages) == []
    assert detector.observe(100.6 + jump_s, pages) == []


def test_stopped_writer_with_a_torn_page_is_hung() -> None:
    pages = [page(0, **WAITING), page(1, sequence=41, torn=True, process=ProcessState.STOPPED, **BEHIND)]
    [finding] = observe(FailureDetector(), pages, 3.0)
    assert (finding.kind, finding.rank) == (FindingKind.HUNG, 1)


@pytest.mark.parametrize("state", [ProcessState.TP_WORKER_STOPPED, ProcessState.STOPPED])
def test_tp_rank_waiting_for_a_stopped_process_is_not_blamed(state: ProcessState) -> None:
    """The rank appears to be behind, because collectives within a rank are not counted."""
    pages = [page(0, tp_worker_pids=(7,), **BEHIND), page(1, tp_worker_pids=(8,), process=state, **WAITING)]
    assert not observe(FailureDetector(), pages, 0.8)
    [finding] = observe(FailureDetector(), pages, 3.0)
    assert (finding.kind, finding.rank, finding.confirmed) == (FindingKind.HUNG, 1, True)


INSIDE = {"entered": (5, 0, 0, 0), "completed": (4, 0, 0, 0)}


@pytest.mark.parametrize(
    ("positions", "blamed"),
    [
        ((BEHIND, WAITING, WAITING), 0),
        ((INSIDE, WAITING, WAITING), 0),
        ((BEHIND, BEHIND, BEHIND), None),
        ((BEHIND, BEHIND, WAITING), None),
        ((INSIDE, BEHIND, WAITING), None),
        ((INSIDE, BEHIND, BEHIND), None),
    ],
)
def test_tp_rank_is_blamed_only_if_all_others_are_ahead(positions, blamed):
    """A hung TP worker may have sent its data to only some of its peers."""
    pages = [page(rank, tp_worker_pids=(200 + rank,), **position) for rank, position in enumerate(positions)]
    [finding] = observe(FailureDetector(), pages, 5.0)
    assert (finding.rank, finding.confirmed) == (blamed, True)
    assert (finding.reason is FindingReason.WAITING_FOR_TP_WORKERS) is (blamed is None)


def test_ranks_that_beat_while_waiting_for_tp_workers_are_a_standstill():
    pages = [page(rank, tp_worker_pids=(200 + rank,), **BEHIND) for rank in range(2)]
    [finding] = observe(FailureDetector(), pages, 5.0, beating=frozenset({0, 1}))
    assert finding.reason is FindingReason.WAITING_FOR_TP_WORKERS


@pytest.mark.parametrize("others", [(), (Phase.IDLE,), (Phase.COMPILING,)])
def test_tp_rank_without_waiting_peers_has_no_limit(others):
    pages = [
        page(rank, tp_worker_pids=(200 + rank,), phase=phase) for rank, phase in enumerate((Phase.DECODE, *others))
    ]
    assert not observe(FailureDetector(), pages, 20.0, beating=frozenset({1}))


def test_lagging_rank_among_indistinguishable_ones_is_a_standstill():
    [finding] = observe(FailureDetector(), [page(0, **INSIDE), page(1, **INSIDE), page(2, **BEHIND)], 5.0)
    assert (finding.kind, finding.reason) == (FindingKind.STANDSTILL, FindingReason.AMBIGUOUS)


@pytest.mark.parametrize(("layers", "graph_s"), [(1, 0.0), (60, 7.0)])
def test_graph_allowance_scales_with_layers(layers, graph_s):
    pages = [page(rank, entered=(layers, layers, 0, 0), allowance_ns=500_000_000) for rank in range(2)]
    [finding] = observe(FailureDetector(), pages, 5.0)
    assert finding.graph_allowance_s == graph_s


@pytest.mark.parametrize(
    ("phase", "granularity", "reasons"),
    [
        (Phase.DECODE, Granularity.DEVICE, [FindingReason.ALL_SILENT]),
        (Phase.IDLE, Granularity.COLLECTIVE, [FindingReason.ALL_SILENT]),
        (Phase.DECODE, Granularity.COLLECTIVE, []),
    ],
)
def test_single_rank_standstill_except_in_a_cpu_step(phase, granularity, reasons):
    findings = observe(FailureDetector(), [page(0, phase=phase, granularity=granularity)], 5.0)
    assert [finding.reason for finding in findings] == reasons


def test_compilation_time_does_not_count_as_standstill():
    """The step after the compilation may last until the next observation."""
    detector, waiting = FailureDetector(), page(0, **WAITING)
    assert not observe(detector, [waiting, page(1, phase=Phase.COMPILING, **BEHIND)], 20.0)
    assert not observe(detector, [waiting, page(1, **WAITING)], 1.0)
    [finding] = observe(detector, [waiting, page(1, **WAITING)], 3.0)
    assert (finding.kind, finding.seconds) == (FindingKind.STANDSTILL, pytest.approx(4.0))
