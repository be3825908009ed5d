"""Random fault schedules, each generated from one seed.

SIM_SEED=n replays one schedule, and prints its trace on failure. SIM_SCHEDULES sets the number of schedules; run 10,000
after changing the controller.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.unit.controller.simulation import world as simulation

SCHEDULES = int(os.environ.get("SIM_SCHEDULES", "1000"))
BATCHES = 10


@pytest.mark.skipif("SIM_SEED" not in os.environ, reason="set SIM_SEED to replay one schedule")
def test_one_schedule() -> None:
    simulation.run(int(os.environ["SIM_SEED"]), trace=True)


@pytest.mark.long
def test_schedules_are_deterministic() -> None:
    for seed in range(25):
        first, second = (simulation.run(seed).trace for _ in range(2))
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
