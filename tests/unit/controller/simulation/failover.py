"""The supervisor of a simulated world dies, the world goes on without one for a while, and the next takes over."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from tests.unit.controller.simulation.faults import HORIZON

if TYPE_CHECKING:
    from tests.unit.controller.simulation.world import World

STEPS = (
    "SaveSnapshot",
    "StartRank",
    "KillRank",
    "Quiesce",
    "Publish",
    "Fence",
    "Regroup",
    "Resume",
    "OperationChanged",
)


class Supervisors:
    """One after the other. What a rank or the front end says while there is none is lost."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = rng = world.rng
        self.number = 0
        self.is_at_path = True
        self.trap: tuple[str, int] | None = None  # dies before this action, when it has come up so often
        if rng.random() < 0.3:
            self.trap = rng.choice(STEPS), rng.randint(1, 12)

    def dies_before(self, action: p.Action) -> bool:
        """Whether this and what would follow is never carried out."""
        if self.trap is not None and type(action).__name__ == self.trap[0] and self.world.now < HORIZON:
            name, count = self.trap
            self.trap = (name, count - 1) if count > 1 else None
            if count == 1:
                self.die()
        return not self.is_at_path

    def die(self) -> None:
        world = self.world
        if not self.is_at_path or world.exit is not None or world.legacy is None:
            return
        world.trace.append((world.now, "the supervisor dies"))
        self.is_at_path = False
        gap_s = self.rng.uniform(0.1, 3.0)
        if self.rng.random() < 0.4:
            world.later(self.rng.uniform(0.0, gap_s), world.faults.strike, world.faults.break_rank)
        world.later(gap_s, self.take_over)

    def take_over(self) -> None:
        """Another supervisor is there. It kills what its legacy does not know, and hears from all who were ready."""
        world, frontend = self.world, self.world.serving.frontend
        assert world.legacy is not None
        legacy = msgspec.json.decode(msgspec.json.encode(world.legacy), type=p.ControllerSnapshot)
        assert legacy == world.legacy, "not the same after it was written"
        living = {process.identity for process in world.processes.values() if process.alive}
        world.trace.append((world.now, f"another supervisor; alive: {sorted(living)}"))
        for process in world.processes.values():
            if process.alive and process.identity not in {(one.rank, one.incarnation) for one in legacy.ranks}:
                world.later(world.rejoin_window_s(), world.kill, process, "not known to the next supervisor")
        state = FrontendState.DOWN
        if frontend is not None:  # that it is ready may not be known yet
            known = frontend.ready and self.rng.random() < 0.8
            state = FrontendState.READY if known else FrontendState.STARTING
        self.number += 1
        self.is_at_path = True
        world.succeed(legacy, living, Controller(world.policy, world.now, world.make_pool()))
        world.frontend_reported = state is FrontendState.READY
        world.stalled_s = 0.0
        world.carry_out(world.controller.restore(world.now, legacy, living, state, world.stored))
        if self.rng.random() < 0.2:
            world.later(self.rng.uniform(0.0, 0.5), self.die)
        self.greet()

    def greet(self) -> None:
        """What the next supervisor is told by itself."""
        world = self.world
        for process in world.processes.values():
            if process.built:
                world.say(process, p.RankReady(*process.identity, world.layers, process.frozen_column, process.gpu))
        if world.serving.frontend is not None and world.serving.frontend.ready:
            self.later(world.rejoin_window_s(), p.FrontendReady())
        if world.gpus:
            world.later(self.rng.uniform(0.0, 0.5), world.faults.report_gpus)

    def later(self, delay: float, event: Any) -> None:
        """For this supervisor only: the next one looks for itself."""
        self.world.later(delay, self._tell, self.number, event)

    def _tell(self, number: int, event: Any) -> None:
        if number == self.number:
            self.world.tell(event)
