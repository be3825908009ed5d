"""Fault injection for the simulation: exits, hangs, stalls, failed collectives, verdicts, commands and stale events."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import gpu_node
from tests.unit.controller.simulation.invariants import OUTAGE, REBOOT, Process

if TYPE_CHECKING:
    from tests.unit.controller.simulation.world import World

HORIZON = 8.0  # no fault begins after this


class Faults:
    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = rng = world.rng
        self.traps = {rng.choice(("StartRank", "Fence", "Regroup", "Resume")): rng.randint(1, 8) for _ in range(2)}
        self.stalls_s: list[float] = []  # each should_fail between the controller's next decision and its actions
        self.outage = (0.0, 0.0)  # ranks that start in this interval cannot read the checkpoint
        if rng.random() < 0.3:
            begin = rng.uniform(0.0, HORIZON)
            self.outage = (begin, min(begin + rng.uniform(0.5, HORIZON), HORIZON))
        self.bad_device = rng.randrange(6) if rng.random() < 0.2 else None  # this rank's starts fail until `HORIZON`

    def schedule(self) -> None:
        world = self.world
        kinds = (
            self.break_rank, self.break_rank, self.fault_only, self.stale_event, self.stale_event,
            world.serving.kill_frontend, self.verdict, self.verdict, self.command, self.command, self.change_gpus,
            self.software_error, self.reboot_verdict, world.supervisors.die, world.supervisors.die, self.lose_node,
        )  # fmt: skip
        at = 0.0
        for _ in range(self.rng.randint(0, 6)):
            is_burst = at and self.rng.random() < 0.5
            at = min(at + self.rng.uniform(0.0, 0.08), HORIZON) if is_burst else self.rng.uniform(0.1, HORIZON)
            world.later(at, self.inject, self.rng.choice(kinds))
        for _ in range(max(0, self.rng.randint(-3, 2))):
            seconds = self.rng.uniform(0.5, 4.0)
            inject = self.rng.choice((world.stall, self.stalls_s.append))
            world.later(self.rng.uniform(0.0, HORIZON), inject, seconds)
        if world.unlisted:
            world.later(self.rng.uniform(0.0, HORIZON), self.change_gpus)
        if self.rng.random() < 0.05:
            world.later(self.rng.uniform(0.0, HORIZON), self.inject, self.poison_links)
        if self.rng.random() < 0.1:
            at = self.rng.uniform(0.0, HORIZON)
            world.later(at, world.dispatch, p.StopRequested(self.rng.uniform(0.0, 3.0)))
            for _ in range(self.rng.randint(0, 2)):
                world.later(at + self.rng.uniform(0.0, 0.5), self.inject, self.rng.choice(kinds))
        if self.rng.random() < 0.02:
            for _ in range(8):
                world.later(self.rng.uniform(0.0, HORIZON), world.serving.kill_frontend)

    def inject(self, fault: Callable[[], None]) -> None:
        """Inject a fault, unless the first supervisor died before it started any rank."""
        if self.world.processes:
            fault()

    def stall_between(self) -> None:
        """Stall between a decision and its actions."""
        if self.stalls_s:
            self.world.stall(self.stalls_s.pop())

    def trigger_trap(self, name: str, process: Process) -> None:
        """Kill or hang the process if this is the action chosen in advance."""
        world = self.world
        if name in self.traps and world.now < HORIZON:
            self.traps[name] -= 1
            if self.traps[name] == 0:
                inject = self.rng.choice((world.kill, self.hang_trapped))
                world.later(self.rng.uniform(0.0, 0.05), inject, process, "trapped")

    def hang_trapped(self, process: Process, _: str) -> None:
        if process.works:
            self.world.hang(process)

    def any_process(self):
        return self.world.processes[self.rng.choice(sorted(self.world.processes))]

    def break_rank(self) -> None:
        world = self.world
        process = self.any_process()
        if self.rng.random() < 0.7:
            world.kill(process, "signal 9")
        elif process.works:
            world.hang(process)

    def lose_node(self) -> None:
        """Lose several ranks in one event."""
        world = self.world
        lost = self.rng.sample(list(world.processes.values()), min(len(world.processes), self.rng.randint(1, 3)))
        for process in lost:
            world.kill(process, "with its host")
        world.dispatch(p.HostLost(tuple(process.identity for process in lost), "host b is lost"))

    def start_failure(self, process: Process) -> p.RankFailed | None:
        """Return the error that keeps a new process from starting, if any."""
        begin, end = self.outage
        if begin <= self.world.now < end:
            return p.RankFailed(*process.identity, OUTAGE, False)
        if process.rank == self.bad_device and self.world.now < HORIZON:
            return p.RankFailed(*process.identity, "CUDA error", True)
        return None

    def software_error(self) -> None:
        """Make a rank fail with a software error, whatever it is doing."""
        process = self.any_process()
        if process.works:
            process.mode, process.loads = "faulted", ()
            self.world.send(process, p.RankFailed(*process.identity, "list index out of range", False))

    def fault_only(self) -> None:
        process = self.any_process()
        if self.rng.random() < 0.3:
            return self.world.dispatch(p.Standstill(process.epoch, "all ranks wait", 4.0 * (process.rank % 3)))
        self.world.fault(process, "a collective failed")

    def reboot_verdict(self) -> None:
        """Send a verdict that a GPU's whole node needs a reboot."""
        world = self.world
        if not world.uuids:
            return
        gpu = self.rng.choice(world.uuids)
        alive = [process for process in world.processes.values() if process.identity not in world.dead]
        on_node = {process.identity for process in alive if process.node == gpu_node(gpu)}
        own = tuple(process.identity for process in alive if gpu in process.gpus)
        world.accused_nodes.add(gpu_node(gpu))
        world.dispatch(p.TelemetryVerdict(gpu, own, p.VerdictKind.EXCLUDE, True, REBOOT, world.now, of_host=True))
        if world.supervisors.is_running:  # otherwise it may have died between two kills
            assert on_node <= world.dead or on_node.isdisjoint(world.dead), "only some of the node's ranks were killed"
        world.later(self.rng.uniform(0.0, 2.0), self.report_gpus)

    def verdict(self) -> None:
        """Send a random verdict on one or two ranks. It may be wrong, or name an old incarnation."""
        world = self.world
        rng = self.rng
        accused = rng.sample(list(world.processes.values()), min(len(world.processes), rng.choice((1, 1, 1, 2))))
        ranks = tuple((process.rank, process.incarnation - (rng.random() < 0.1)) for process in accused)
        kind, act = rng.choice(list(p.VerdictKind)), rng.random() < 0.7
        epoch, before = world.epoch, set(world.dead)
        world.accused |= set(ranks) if act and kind.acts else set()
        world.dispatch(
            p.TelemetryVerdict(f"gpu {ranks[0][0]}", ranks, kind, act, "telemetry", world.now - rng.random())
        )
        group = set(world.members.get(epoch, ()))
        if group & (world.dead - before):
            left = len(group - world.dead)
            assert left * world.policy.slots >= world.policy.experts, f"telemetry leaves {left} ranks"
        if rng.random() < 0.3:
            world.later(rng.uniform(0.0, 1.0), self.verdict)

    def command(self) -> None:
        """Send a random operator command, which may be invalid."""
        world = self.world
        rng, policy = self.rng, world.policy
        world.num_commands += 1
        timeout_s = rng.choice((0.5, 3.0, 10.0))
        if rng.random() < 0.3:  # a failover during the operation
            world.later(rng.uniform(0.0, 1.0), world.supervisors.die)
        if rng.random() < 0.3:
            world.later(rng.uniform(0.0, 1.0), rng.choice((self.break_rank, self.reload)))
        if rng.random() < 0.1:
            return world.dispatch(p.AutomationSwitched(rng.random() < 0.7))
        if rng.random() < 0.5:
            retire = tuple(rng.sample(range(policy.target), rng.randint(0, 2))) if rng.random() < 0.2 else None
            target = rng.randint(1, policy.max_ranks + 1)
            world.dispatch(
                p.ScaleCommand(f"op-{world.num_commands}", target, retire, timeout_s, world.num_commands % 3 == 0)
            )
        else:
            action = rng.choice(list(p.RankOperation))
            world.dispatch(
                p.RankCommand(f"op-{world.num_commands}", rng.randrange(policy.target + 1), action, timeout_s)
            )
        if rng.random() < 0.4:
            world.later(rng.uniform(0.0, 1.0), self.command)

    def reload(self) -> None:
        """Reload the settings, with automatic restarts toggled."""
        world = self.world
        if world.exit is None and world.supervisors.is_running:
            world.policy = replace(world.policy, restore=not world.policy.restore)
            world.trace.append((world.now, f"reloaded: restore is {world.policy.restore}"))
            world.execute(world.controller.set_policy(world.policy, world.now))

    def change_gpus(self) -> None:
        """Report that a GPU has failed, recovered, disappeared or appeared."""
        world = self.world
        if not world.gpus:
            return
        kind = self.rng.choice(("unfit", "fit", "gone", "new"))
        uuid = self.rng.choice(list(world.gpus))
        if kind == "new":
            world.gpus[f"GPU-{len(world.gpus) + 10}"] = True
        else:
            world.gpus[uuid] = kind == "fit"
        self.report_gpus(uuid if kind == "gone" else None)
        if self.rng.random() < 0.5:
            world.later(self.rng.uniform(0.0, 2.0), self.change_gpus)

    def report_gpus(self, gone: str | None = None) -> None:
        seen = (p.GpuSeen(uuid, fit, "" if fit else "bad") for uuid, fit in self.world.gpus.items())
        self.world.dispatch(p.GpusSeen(tuple(gpu for gpu in seen if gpu.uuid != gone)))

    def poison_links(self) -> None:
        """Make one rank break every step from now on."""
        self.world.poison.rank = self.any_process().identity

    def stale_event(self) -> None:
        """Repeat a recent rank event, with an old incarnation or epoch."""
        if not self.world.received:
            return
        event = self.rng.choice(self.world.received[-20:])
        if self.rng.random() < 0.5:
            event = replace(event, incarnation=event.incarnation - self.rng.randint(1, 3))
            if hasattr(event, "epoch"):
                event = replace(event, epoch=self.world.epoch)
        elif hasattr(event, "epoch"):
            event = replace(event, epoch=self.world.epoch - self.rng.randint(1, 2))
        self.world.dispatch(event)
