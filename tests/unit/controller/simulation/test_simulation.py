"""Random schedules of faults, each from one seed. SIM_SEED=n replays one, with all that happened in it on failure.

SIM_SCHEDULES sets how many are played: play 10,000 after a change of the controller.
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
def test_a_seed_plays_the_same_schedule_again() -> None:
    for seed in range(25):
        first, again = (simulation.run(seed).trace for _ in range(2))
        assert first == again, f"seed {seed}"


@pytest.mark.skipif("SIM_SEED" in os.environ, reason="SIM_SEED replays one schedule only")
@pytest.mark.parametrize("batch", range(BATCHES))
def test_schedules(batch: int) -> None:
    ends: Counter[str] = Counter()
    recoveries = tokens = takeovers = 0
    for seed in range(batch, SCHEDULES, BATCHES):
        world = simulation.run(seed)
        ends[world.controller.phase] += 1
        recoveries += len(world.recoveries)
        tokens += world.serving.tokens
        takeovers += world.supervisors.number
    if SCHEDULES >= 1000:  # the simulation must be hard, but not so hard that nothing ever works
        assert set(ends) == {"serving", "unavailable", "exited"}, ends
        assert recoveries > SCHEDULES // BATCHES
        assert tokens > SCHEDULES // BATCHES
        assert takeovers > SCHEDULES // BATCHES // 3
