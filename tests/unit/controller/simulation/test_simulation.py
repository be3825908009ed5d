"""Random fault schedules, each generated from one seed.

SIM_SEED=n replays one schedule, and prints its trace on failure. SIM_SCHEDULES sets the number of schedules; run 10,000
after changing the controller.
"""

import os
from collections import Counter

import pytest

from elastic_daemon.controller import protocol as p
from tests.unit.controller.simulation import world as simulation
from tests.unit.controller.simulation.autoscaling import Autoscaled, AutoscaledCluster, ExternallyScaled
from tests.unit.controller.simulation.cluster import FaultyCluster, GpuFailure, Rollout
from tests.unit.controller.simulation.corruption import Corrupted, CorruptedCluster
from tests.unit.controller.simulation.partial_faults import (
    BrokenLinks,
    FaultyLinks,
    FlakyRank,
    LinksInTurn,
    LossyNode,
    SlowRank,
)

SCHEDULES = int(os.environ.get("SIM_SCHEDULES", "1000"))
BATCHES = 10
PARTIAL = BrokenLinks, LinksInTurn, LossyNode, FlakyRank, SlowRank, FaultyLinks
KINDS = (simulation.World, FaultyCluster, Rollout, GpuFailure, Corrupted, CorruptedCluster, *PARTIAL)


@pytest.mark.skipif("SIM_SEED" not in os.environ, reason="set SIM_SEED to replay one schedule")
@pytest.mark.parametrize("kind", (*KINDS, Autoscaled, AutoscaledCluster, ExternallyScaled))
def test_one_schedule(kind: type[simulation.World]) -> None:
    simulation.run(int(os.environ["SIM_SEED"]), trace=True, kind=kind)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_schedules_are_deterministic(kind: type[simulation.World]) -> None:
    for seed in range(25 if kind is simulation.World else 5):
        first, second = (simulation.run(seed, kind=kind).trace for _ in range(2))
        assert first == second, f"seed {seed}"


@pytest.mark.skipif("SIM_SEED" in os.environ, reason="SIM_SEED replays one schedule only")
@pytest.mark.parametrize("batch", range(BATCHES))
def test_schedules(batch: int) -> None:
    final_phases: Counter[str] = Counter()
    recoveries = tokens = failovers = 0
    for seed in range(batch, SCHEDULES, BATCHES):
        world = simulation.run(seed)
        final_phases[world.controller.core.phase] += 1
        recoveries += len(world.recoveries)
        tokens += world.serving.tokens
        failovers += world.supervisors.number
    if SCHEDULES >= 1000:  # the schedules must be hard, but still let the group make progress
        assert set(final_phases) == {"serving", "unavailable", "exited"}, final_phases
        assert recoveries > SCHEDULES // BATCHES
        assert tokens > SCHEDULES // BATCHES
        assert failovers > SCHEDULES // BATCHES // 3


@pytest.mark.skipif("SIM_SEED" in os.environ, reason="SIM_SEED replays one schedule only")
@pytest.mark.parametrize(
    ("kind", "share", "expected"),
    [
        (FaultyCluster, 0.3, {"rank_left", "host_leave_refused", "host_evicted", "host_eviction_refused"}),
        (Rollout, 0.05, {"rank_left"}),
        (GpuFailure, 0.05, {"host_evicted", "host_eviction_refused", "host_not_replaced"}),
        (BrokenLinks, 0.08, {"rank_parked", "rank_unparked", "rank_excluded"}),
        (LinksInTurn, 0.02, {"rank_parked", "unavailable"}),
        (LossyNode, 0.02, {"rank_parked"}),
        (FlakyRank, 0.02, {"rank_parked", "rank_excluded"}),
        (SlowRank, 0.03, {"rank_parked", "parking_did_not_help"}),
        (FaultyLinks, 0.06, {"rank_parked", "rank_unparked"}),
        (Corrupted, 0.3, {"corruption_detected", "audit_inconclusive", "gpu_barred", "rank_left_out"}),
        (CorruptedCluster, 0.05, {"corruption_detected", "gpu_barred"}),
    ],
)
def test_cluster_and_corruption_schedules(kind: type[simulation.World], share: float, expected: set[str]) -> None:
    seen = set()
    for seed in range(int(SCHEDULES * share)):
        trace = simulation.run(seed, kind=kind).trace
        seen |= {entry.name for _, entry in trace if isinstance(entry, p.RecordEvent)}
    assert SCHEDULES < 1000 or expected <= seen


@pytest.mark.skipif("SIM_SEED" in os.environ, reason="SIM_SEED replays one schedule only")
@pytest.mark.parametrize(("kind", "share"), [(Autoscaled, 0.03), (AutoscaledCluster, 0.015), (ExternallyScaled, 0.008)])
def test_autoscaled_schedules(kind: type[Autoscaled], share: float) -> None:
    grew = set()
    for seed in range(int(SCHEDULES * share)):
        grew |= {change > 0 for _, change in simulation.run(seed, kind=kind).decisions}
    assert SCHEDULES < 1000 or grew == {True, False}
