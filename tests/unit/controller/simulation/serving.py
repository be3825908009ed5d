"""The simulated front end, its requests, and the model steps that produce their tokens."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from tests.unit.controller.simulation.invariants import SERVING, Process

if TYPE_CHECKING:
    from tests.unit.controller.simulation.world import World

STEP = 0.25  # seconds per model step


@dataclass(eq=False)
class SimulatedFrontend:
    ready: bool = False
    view: p.MembershipSnapshot | None = None
    synced_epoch: int = 0  # the last epoch that it reported with `FrontendSynced`
    owner: dict[int, p.Identity] = field(default_factory=dict)


class Serving:
    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self.frontend: SimulatedFrontend | None = None
        self.next_request = 0
        self.tokens = 0  # delivered so far

    def on_frontend_up(self, frontend: SimulatedFrontend) -> None:
        world = self.world
        if frontend is self.frontend:
            frontend.ready = True
            world.dispatch(p.FrontendReady())

    def kill_frontend(self) -> None:
        world = self.world
        if self.frontend is not None:
            self.frontend = None
            for process in world.processes.values():
                process.requests.clear()  # their clients are disconnected
            world.supervisors.later(world.latency(), p.FrontendExited("signal 9"))

    def on_publish(self, view: p.MembershipSnapshot) -> None:
        world = self.world
        world.published = view
        frontend = self.frontend
        if frontend is None or not frontend.ready:
            return
        frontend.view = view
        if view.status is Status.STOPPING and self.rng.random() < 0.7:
            world.later(self.rng.uniform(0.0, 3.0), world.dispatch, p.DrainComplete())
        if view.serving:
            owners = self.target_ranks(view)
            moved = [request for request, owner in frontend.owner.items() if owner not in owners]
            for request in moved:
                if process := world.process_of(frontend.owner[request]):
                    process.requests.discard(request)
                self.assign(frontend, request)
            if view.draining and not world.should_fail(5):
                draining = tuple(incarnation for _, incarnation in view.draining)
                world.later(world.latency(), world.dispatch, p.FrontendMoved(view.epoch, draining))
            if view.epoch != frontend.synced_epoch and not world.should_fail(2):
                frontend.synced_epoch = view.epoch
                synced = p.FrontendSynced(view.epoch, len(frontend.owner) - len(moved), len(moved), 0, 0, self.tokens)
                delay = self.rng.uniform(0.5, 2.0) if world.should_fail(2) else world.latency()
                world.later(delay, world.dispatch, synced)
            if world.should_fail(5):
                stale = p.FrontendSynced(view.epoch - 1, 0, 0, 0, 0, 0)
                world.later(world.latency(), world.dispatch, stale)
        elif not view.hold:
            frontend.owner.clear()
            for process in world.processes.values():
                process.requests.clear()

    @staticmethod
    def target_ranks(view: p.MembershipSnapshot) -> tuple[p.Identity, ...]:
        """Return the ranks that accept requests."""
        return tuple(identity for identity in view.active if identity not in view.draining) or view.active

    def assign(self, frontend: SimulatedFrontend, request: int) -> None:
        world = self.world
        assert frontend.view is not None
        owner = self.rng.choice(self.target_ranks(frontend.view))
        frontend.owner[request] = owner
        if process := world.process_of(owner):
            process.requests.add(request)

    def step(self) -> None:
        """Run one model step, if every member of the group is stepping."""
        world = self.world
        world.later(STEP, self.step)
        frontend = self.frontend
        if frontend and frontend.view and frontend.view.status in SERVING and len(frontend.owner) < 6:
            self.next_request += 1
            self.assign(frontend, self.next_request)
        for epoch in list(world.members)[-2:]:
            group = [peer for identity in world.members[epoch] if (peer := world.process_of(identity))]
            is_complete = len(group) == len(world.members[epoch])
            if is_complete and all(peer.works and peer.mode == "stepping" and peer.epoch == epoch for peer in group):
                if not world.can_step(group):
                    continue
                if world.poison.fails_step(group):
                    for peer in self.rng.sample(group, self.rng.randint(1, len(group))):
                        world.fault(peer, "poison")
                    continue
                self.move_experts(group)
                self.count_load(group[0])
                self.respread(group)
                for peer in group:
                    if peer.requests:
                        world.later(world.latency(), self.on_output, peer, epoch, tuple(peer.requests))
                        world.background += 1

    def move_experts(self, group: list[Process]) -> None:
        """Swap two experts, as vLLM's load balancer does. The controller is not always notified."""
        world = self.world
        first, other = self.rng.choice(group), self.rng.choice(group)
        layer, slot, other_slot = (
            self.rng.randrange(world.layers),
            *(self.rng.randrange(world.policy.slots) for _ in "ab"),
        )
        row, other_row = first.expert_map[layer], other.expert_map[layer]
        row[slot], other_row[other_slot] = other_row[other_slot], row[slot]
        if self.rng.random() < 0.5:
            for peer in dict.fromkeys((first, other)):  # a set's order would not be reproducible
                world.send(peer, p.ExpertMapChanged(*peer.identity, peer.epoch, peer.frozen_expert_map))

    def count_load(self, first: Process) -> None:
        world = self.world
        if self.rng.random() < 0.01:
            experts = range(world.policy.experts)
            tokens = tuple(tuple(self.rng.randrange(10) ** 3 for _ in experts) for _ in range(world.layers))
            world.send(first, p.LoadCounted(*first.identity, first.epoch, tokens, (9.0,) * world.layers))

    def respread(self, group: list[Process]) -> None:
        """Execute a move once all members have received it. It may be interrupted after some layers."""
        world = self.world
        moves = [peer.move for peer in group if peer.move is not None]
        if len(moves) < len(group) or len({move.serial for move in moves}) > 1:
            return
        layers = self.rng.randint(0, world.layers) if world.should_fail(5) else world.layers
        for peer, move in zip(group, moves, strict=True):
            for layer in range(layers):
                peer.expert_map[layer] = move.placement.expert_maps[peer.rank][layer].tolist()
            if layers == world.layers:
                peer.move = None
                expert_map = peer.frozen_expert_map
                world.send(peer, p.RankRespread(*peer.identity, peer.epoch, move.serial, expert_map, 0.01, 1))

    def on_output(self, process: Process, epoch: int, requests: tuple[int, ...]) -> None:
        world = self.world
        world.background -= 1
        frontend = self.frontend
        if frontend is None or frontend.view is None:
            return
        view = frontend.view
        if not view.serving or epoch != view.epoch or process.identity not in view.active:
            return
        for request in requests:
            if frontend.owner.get(request) != process.identity:
                continue
            if world.supervisors.is_running:  # otherwise the last decision may not have been published
                assert process.identity not in world.dead, f"a token of {process.identity}, excluded, was delivered"
                now = world.controller.epoch
                assert epoch == now, f"a token of epoch {epoch} was delivered in {now}"
            self.tokens += 1
            if self.rng.random() < 0.2:
                del frontend.owner[request]
                process.requests.discard(request)
