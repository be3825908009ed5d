"""What goes wrong in a simulated world: deaths, hangs, stalls, failed collectives, verdicts, orders, zombies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import gpu_node
from tests.unit.controller.simulation.invariants import OUTAGE, REBOOT, Process

if TYPE_CHECKING:
    from tests.unit.controller.simulation.world import World

HORIZON = 8.0  # no fault begins after this


class Faults:
    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = rng = world.rng
        self.traps = {rng.choice(("StartRank", "Fence", "Regroup", "Resume")): rng.randint(1, 8) for _ in range(2)}
        self.stalls_s: list[float] = []  # each of them after the controller's next decision
        self.outage = (0.0, 0.0)  # nothing that starts meanwhile finds what it needs
        if rng.random() < 0.3:
            begin = rng.uniform(0.0, HORIZON)
            self.outage = (begin, min(begin + rng.uniform(0.5, HORIZON), HORIZON))
        self.bad_device = rng.randrange(6) if rng.random() < 0.2 else None  # of this rank, until all is well again

    def schedule(self) -> None:
        world = self.world
        kinds = (
            self.break_rank, self.break_rank, self.fault_only, self.zombie, self.zombie, world.serving.frontend_dies,
            self.verdict, self.verdict, self.order, self.order, self.gpus_change, self.defect, self.reboot_wanted,
            world.supervisors.die, world.supervisors.die, self.lose_host,
        )  # fmt: skip
        at = 0.0
        for _ in range(self.rng.randint(0, 6)):
            close = at and self.rng.random() < 0.5
            at = min(at + self.rng.uniform(0.0, 0.08), HORIZON) if close else self.rng.uniform(0.1, HORIZON)
            world.later(at, self.strike, self.rng.choice(kinds))
        for _ in range(max(0, self.rng.randint(-3, 2))):
            seconds = self.rng.uniform(0.5, 4.0)
            strike = self.rng.choice((world.stand_still, self.stalls_s.append))
            world.later(self.rng.uniform(0.0, HORIZON), strike, seconds)
        if world.unlisted:
            world.later(self.rng.uniform(0.0, HORIZON), self.gpus_change)
        if self.rng.random() < 0.05:
            world.later(self.rng.uniform(0.0, HORIZON), self.strike, self.poison_links)
        if self.rng.random() < 0.1:
            at = self.rng.uniform(0.0, HORIZON)
            world.later(at, world.tell, p.StopRequested(self.rng.uniform(0.0, 3.0)))
            for _ in range(self.rng.randint(0, 2)):
                world.later(at + self.rng.uniform(0.0, 0.5), self.strike, self.rng.choice(kinds))
        if self.rng.random() < 0.02:
            for _ in range(8):
                world.later(self.rng.uniform(0.0, HORIZON), world.serving.frontend_dies)

    def strike(self, fault: Callable[[], None]) -> None:
        """Unless nobody is there yet: the first supervisor may have died before it started a rank."""
        if self.world.processes:
            fault()

    def stall_between(self) -> None:
        """Between a decision and what it leads to."""
        if self.stalls_s:
            self.world.stand_still(self.stalls_s.pop())

    def spring_trap(self, name: str, process: Process) -> None:
        """Dies or hangs at a step chosen in advance."""
        world = self.world
        if name in self.traps and world.now < HORIZON:
            self.traps[name] -= 1
            if self.traps[name] == 0:
                strike = self.rng.choice((world.kill, self.hang_trapped))
                world.later(self.rng.uniform(0.0, 0.05), strike, process, "trapped")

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

    def lose_host(self) -> None:
        """Some ranks at once, in one word. What their processes still say is of no interest."""
        world = self.world
        lost = self.rng.sample(list(world.processes.values()), min(len(world.processes), self.rng.randint(1, 3)))
        for process in lost:
            world.kill(process, "with its host")
        world.tell(p.HostLost(tuple(process.identity for process in lost), "host b is lost"))

    def start_failure(self, process: Process) -> p.RankFailed | None:
        """What keeps a new process from getting ready, if anything does."""
        begin, end = self.outage
        if begin <= self.world.now < end:
            return p.RankFailed(*process.identity, OUTAGE, False)
        if process.rank == self.bad_device and self.world.now < HORIZON:
            return p.RankFailed(*process.identity, "CUDA error", True)
        return None

    def defect(self) -> None:
        """An error of its own ends a rank, whatever it is doing."""
        process = self.any_process()
        if process.works:
            process.mode, process.loads = "faulted", ()
            self.world.say(process, p.RankFailed(*process.identity, "list index out of range", False))

    def fault_only(self) -> None:
        process = self.any_process()
        if self.rng.random() < 0.3:
            return self.world.tell(p.Standstill(process.epoch, "all ranks wait", 4.0 * (process.rank % 3)))
        self.world.fault(process, "a collective failed")

    def reboot_wanted(self) -> None:
        """The driver of a host asks for it, by one of its GPUs."""
        world = self.world
        if not world.uuids:
            return
        gpu = self.rng.choice(world.uuids)
        alive = [process for process in world.processes.values() if process.identity not in world.dead]
        there = {process.identity for process in alive if process.host == gpu_node(gpu)}
        own = tuple(process.identity for process in alive if gpu in process.gpus)
        world.accused_hosts.add(gpu_node(gpu))
        world.tell(p.TelemetryVerdict(gpu, own, p.VerdictKind.EXCLUDE, True, REBOOT, world.now, of_host=True))
        if world.supervisors.is_at_path:  # else it may have died between two kills, and the next one does the rest
            assert there <= world.dead or there.isdisjoint(world.dead), "only some ranks of the host are given up"
        world.later(self.rng.uniform(0.0, 2.0), self.report_gpus)

    def verdict(self) -> None:
        """The watchdog accuses or clears a GPU with one or two ranks, right or wrong, or an older incarnation."""
        world = self.world
        rng = self.rng
        accused = rng.sample(list(world.processes.values()), min(len(world.processes), rng.choice((1, 1, 1, 2))))
        ranks = tuple((process.rank, process.incarnation - (rng.random() < 0.1)) for process in accused)
        kind, act = rng.choice(list(p.VerdictKind)), rng.random() < 0.7
        epoch, before = world.epoch, set(world.dead)
        world.accused |= set(ranks) if act and kind.acts else set()
        world.tell(p.TelemetryVerdict(f"gpu {ranks[0][0]}", ranks, kind, act, "telemetry", world.now - rng.random()))
        group = set(world.members.get(epoch, ()))
        if group & (world.dead - before):
            left = len(group - world.dead)
            assert left * world.policy.slots >= world.policy.experts, f"telemetry leaves {left} ranks"
        if rng.random() < 0.3:
            world.later(rng.uniform(0.0, 1.0), self.verdict)

    def order(self) -> None:
        """An operator wants something, sensible or not."""
        world = self.world
        rng, policy = self.rng, world.policy
        world.orders += 1
        timeout_s = rng.choice((0.5, 3.0, 10.0))
        if rng.random() < 0.3:  # while it is carried out
            world.later(rng.uniform(0.0, 1.0), world.supervisors.die)
        if rng.random() < 0.3:
            world.later(rng.uniform(0.0, 1.0), rng.choice((self.break_rank, self.reload)))
        if rng.random() < 0.1:
            return world.tell(p.AutomationSwitched(rng.random() < 0.7))
        if rng.random() < 0.5:
            retire = tuple(rng.sample(range(policy.target), rng.randint(0, 2))) if rng.random() < 0.2 else None
            target = rng.randint(1, policy.max_ranks + 1)
            world.tell(p.ScaleCommand(f"order-{world.orders}", target, retire, timeout_s, world.orders % 3 == 0))
        else:
            deed = rng.choice(list(p.RankAction))
            world.tell(p.RankCommand(f"order-{world.orders}", rng.randrange(policy.target + 1), deed, timeout_s))
        if rng.random() < 0.4:
            world.later(rng.uniform(0.0, 1.0), self.order)

    def reload(self) -> None:
        """The settings are read anew, and say otherwise about lost ranks."""
        world = self.world
        if world.exit is None and world.supervisors.is_at_path:
            world.policy = replace(world.policy, restore=not world.policy.restore)
            world.trace.append((world.now, f"reloaded: restore is {world.policy.restore}"))
            world.carry_out(world.controller.set_policy(world.policy, world.now))

    def gpus_change(self) -> None:
        """A GPU goes, comes back, or a new one appears; the watchdog says so."""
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
            world.later(self.rng.uniform(0.0, 2.0), self.gpus_change)

    def report_gpus(self, gone: str | None = None) -> None:
        seen = (p.GpuSeen(uuid, fit, "" if fit else "bad") for uuid, fit in self.world.gpus.items())
        self.world.tell(p.GpusSeen(tuple(gpu for gpu in seen if gpu.uuid != gone)))

    def poison_links(self) -> None:
        """From now on one rank breaks every step that it is in."""
        self.world.poison.rank = self.any_process().identity

    def zombie(self) -> None:
        """Somebody repeats himself, or speaks for another time."""
        if not self.world.said:
            return
        event = self.rng.choice(self.world.said[-20:])
        if self.rng.random() < 0.5:
            event = replace(event, incarnation=event.incarnation - self.rng.randint(1, 3))
            if hasattr(event, "epoch"):
                event = replace(event, epoch=self.world.epoch)
        elif hasattr(event, "epoch"):
            event = replace(event, epoch=self.world.epoch - self.rng.randint(1, 2))
        self.world.tell(event)
