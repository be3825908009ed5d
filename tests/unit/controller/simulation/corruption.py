"""The simulation with upsets, bad memory, wrong arithmetic and non-finite logits, among all other faults."""

from collections import Counter
from dataclasses import replace
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import REASON_CORRUPT_DATA, REASON_WRONG_ARITHMETIC, gpu_uuid
from elastic_daemon.controller.integrity.doubted_steps import first_step, may_read
from elastic_daemon.controller.placement import EMPTY, SlotLoad
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation.cluster import FaultyCluster
from tests.unit.controller.simulation.faults import HORIZON
from tests.unit.controller.simulation.invariants import Process
from tests.unit.controller.simulation.world import World

Device = str | int  # a GPU, or the rank if GPUs are unknown


class Corrupted(World):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.findings: dict[p.Identity, p.RankCorrupted] = {}  # until they are repaired
        self.serials: Counter[p.Identity] = Counter()
        self.counted: Counter[p.Identity] = Counter()  # the findings that have had an event
        self.reported: set[tuple[p.Identity, int]] = set()  # the findings that a controller has received
        self.repeats: dict[tuple[type, p.Identity, int], p.RankCorrupted] = {}  # by the message that each precedes
        self.ever_damaged: set[tuple[p.Identity, int, int]] = set()
        self.upsets: Counter[Device] = Counter()
        self.bad_memory: set[Device] = set()
        self.wrong: dict[Device, float] = {}  # the audit result of each device with wrong arithmetic
        self.generations: dict[int, int] = {}  # by epoch
        self.computed_in: dict[p.Identity, int] = {}  # the last cache generation in which each rank stepped
        self.stepped_in: dict[p.Identity, int] = {}  # the last epoch in which each rank stepped
        self.tainted = -1  # the last one in which a rank stepped that is known to be corrupted
        self.requests: dict[int, float] = {}  # the times of the front end's unanswered requests, by serial
        self.num_requests = 0
        self.checked_since: dict[p.Identity, float] = {}  # the start of each rank's last requested check
        at = 0.0
        for _ in range(self.rng.randint(1, 6)):
            at = (
                min(at + self.rng.uniform(0, 0.2), HORIZON) if self.rng.random() < 0.3 else self.rng.uniform(0, HORIZON)
            )
            kinds = (self.upset, self.upset, self.upset, self.break_memory, self.break_arithmetic, self.request_check)
            self.later(at, self.faults.inject, self.rng.choice(kinds))
            if self.rng.random() < 0.5:
                others = (self.faults.break_rank, self.faults.command, self.supervisors.die, self.request_check)
                self.later(max(at + self.rng.uniform(-0.1, 0.2), 0.0), self.faults.inject, self.rng.choice(others))

    def make_deployment(self, seed: int) -> Policy:
        return replace(super().make_deployment(seed), integrity_checks=True)

    def devices(self, process: Process) -> list[Device]:
        """Return the device of each shard."""
        return [gpu_uuid(gpu) for gpu in process.gpus] or [process.rank] * self.shards

    # Faults

    def upset(self) -> None:
        self.damage(self.faults.any_process(), self.rng.randrange(self.shards))

    def break_memory(self) -> None:
        process, shard = self.faults.any_process(), self.rng.randrange(self.shards)
        self.bad_memory.add(self.devices(process)[shard])
        self.damage(process, shard)

    def break_arithmetic(self) -> None:
        process = self.faults.any_process()
        self.wrong.setdefault(self.rng.choice(self.devices(process)), 10.0 * (1 + len(self.wrong)))
        self.later(self.rng.uniform(0.0, 1.0), self.check_rolling, process)

    def damage(self, process: Process, shard: int) -> None:
        """Change a rank's weights. It finds that at once, and stops."""
        if not process.works or not process.built or process.identity in self.findings:
            return
        identity, rng = process.identity, self.rng
        slots = tuple({(rng.randrange(self.layers), rng.randrange(self.policy.slots)): 0 for _ in range(3)})
        tensors = (f"tensor {rng.randrange(8)}",)
        self.serials[identity] += 1
        self.upsets[self.devices(process)[shard]] += 1
        self.ever_damaged |= {(identity, *slot) for slot in slots}
        self.accused.add(identity)
        details = self.serials[identity], shard, tensors, slots, rng.random() < 0.4, 1.0
        self.findings[identity] = finding = p.RankCorrupted(*identity, process.epoch, *details)
        if process.mode == "stepping":
            process.mode = "faulted"
        self.send(process, finding)

    def request_check(self) -> None:
        if self.serving.frontend is not None and self.serving.frontend.ready:
            self.num_requests += 1
            self.requests[self.num_requests] = self.now
            self.repeat_request()

    # Ranks and the front end

    def repeat_request(self) -> None:
        if self.requests:
            self.later(self.latency(), self.deliver_request, self.serving.frontend, max(self.requests))

    def deliver_request(self, frontend: object, serial: int) -> None:
        if frontend is self.serving.frontend:
            self.dispatch(p.CheckRequested(serial))

    def check_rolling(self, process: Process) -> None:
        self.finish_check(process, p.CheckIntegrity(process.rank, process.epoch, 0), self.now)
        for shard, device in enumerate(self.devices(process)):
            if device in self.bad_memory and self.now < HORIZON:
                self.damage(process, shard)

    def finish_check(self, process: Process, action: p.CheckIntegrity, began: float) -> None:
        if not process.works or process.mode != "stepping" or process.epoch != action.epoch:
            return
        if action.serial:
            self.checked_since[process.identity] = began
        audits = tuple((self.wrong.get(device, self.rng.uniform(0, 0.9)),) for device in self.devices(process))
        step = first_step(action.epoch) + 1
        self.send(process, p.RankChecked(*process.identity, action.epoch, action.serial, 4.0, 0.01, audits, step))

    def send(self, process: Process, event: p.Event) -> None:
        finding = self.findings.get(process.identity)
        if finding is not None and isinstance(event, p.RankFenced | p.RankRegrouped):
            self.repeats[type(event), process.identity, event.epoch] = replace(finding, epoch=event.epoch)
        super().send(process, event)

    def on_rank_event(self, event: Any) -> None:
        """Deliver a repeated finding right before the message that it precedes on the rank's connection."""
        key = type(event), (event.rank, event.incarnation), getattr(event, "epoch", 0)
        if (finding := self.repeats.pop(key, None)) is not None:
            self.on_rank_event(finding)
        is_heard = isinstance(event, p.RankCorrupted) and key[1] not in self.dead
        super().on_rank_event(event)
        if is_heard and self.supervisors.is_running and (key[1], event.serial) not in self.reported:
            self.reported.add((key[1], event.serial))
            self.tainted = max(self.tainted, self.computed_in.get(key[1], -1))

    def on_group_built(self, process: Process, epoch: int) -> None:
        finding = self.findings.get(process.identity)
        if finding is not None and not finding.dense and (process.mode, process.epoch) == ("grouping", epoch):
            loaded = {(load.layer, load.slot) for load in process.loads}
            if all(slot in loaded or process.expert_map[slot[0]][slot[1]] == EMPTY for slot in finding.slots):
                del self.findings[process.identity]
        super().on_group_built(process, epoch)

    def on_resume(self, process: Process, action: p.Resume) -> None:
        if process.identity not in self.findings and (process.mode, process.epoch) == ("grouped", action.epoch):
            self.computed_in[process.identity] = self.generations[action.epoch]
            self.stepped_in[process.identity] = action.epoch
            self.later(self.rng.uniform(0.1, 1.0), self.check_rolling, process)
            super().on_resume(process, action)

    # Invariants

    def is_reload(self, load: SlotLoad) -> bool:
        return (self.processes[load.rank].identity, load.layer, load.slot) in self.ever_damaged

    def observe(self, event: p.Event, genuine: bool) -> None:
        super().observe(event, genuine)
        if isinstance(event, p.FrontendExited) or self.serving.frontend is None:
            self.requests.clear()

    def check_action(self, action: p.Action) -> None:
        if isinstance(action, p.KillRank) and is_for_corruption(action.reason):
            self.check_exclusion(*self.devices(self.processes[action.rank]))
            self.accused.add((action.rank, action.incarnation))
        super().check_action(action)
        match action:
            case p.SaveSnapshot():
                self.barred = dict(self.controller.capacity.gpus.barred)  # the supervisor saves them together
            case p.Publish():
                self.repeat_request()
            case p.Regroup():
                assert self.snapshot is not None and action.cache_generation == self.snapshot.cache_generation
                assert self.generations.setdefault(action.epoch, action.cache_generation) == action.cache_generation
                self.check_reload(action)
                self.check_doubts(action)
            case p.Resume():
                self.check_resume(action)
            case p.StartRank():
                unusable = {gpu_uuid(gpu) for gpu, reason in self.barred.items() if reason == REASON_WRONG_ARITHMETIC}
                assert unusable.isdisjoint(map(gpu_uuid, action.gpus)), "uses an excluded GPU"
            case p.CheckIntegrity() if not self.should_fail(2):
                self.later(
                    self.rng.uniform(0.04, 0.3), self.finish_check, self.processes[action.rank], action, self.now
                )
            case p.CheckFinished(serial):
                asked_at = max((at for number, at in self.requests.items() if number <= serial), default=0.0)
                assert all(self.checked_since[member] >= asked_at for member in self.members[self.epoch])
                self.requests = {number: at for number, at in self.requests.items() if number > serial}
            case p.RecordEvent("corruption_detected", fields):
                self.check_finding(fields)
            case p.RecordEvent("gpu_barred", fields) if is_for_corruption(fields["reason"]):
                self.check_exclusion(gpu_uuid(fields["gpu"]))
            case p.RecordEvent("rank_left_out", fields) if is_for_corruption(fields["reason"]):
                self.check_exclusion(*self.devices(self.processes[fields["rank"]]))

    def check_reload(self, action: p.Regroup) -> None:
        identity = self.processes[action.rank].identity
        if (finding := self.findings.get(identity)) is not None and (identity, finding.serial) in self.reported:
            held = {slot for slot in finding.slots if action.placement.expert_maps[action.rank][slot] != EMPTY}
            assert not finding.dense and held <= {(load.layer, load.slot) for load in action.loads}, "keeps damage"

    def check_doubts(self, action: p.Regroup) -> None:
        members = {self.processes[rank].identity for rank in action.members}
        for identity, epoch in self.stepped_in.items():
            if identity not in members and self.computed_in[identity] == action.cache_generation:
                unchecked = first_step(epoch) + 1
                assert not may_read(action.doubted_steps, first_step(action.epoch), unchecked), "trusts a lost rank"

    def check_resume(self, action: p.Resume) -> None:
        identity, generation = self.processes[action.rank].identity, self.generations[action.epoch]
        finding = self.findings.get(identity)
        assert finding is None or (identity, finding.serial) not in self.reported, "resumes with reported damage"
        assert generation > self.tainted, "resumes with tainted caches"
        assert self.published is not None and self.published.cache_generation == generation

    def check_finding(self, fields: Any) -> None:
        process = self.processes[fields["rank"]]
        device = self.devices(process)[fields["shard"]]
        assert device in (self.wrong if fields["cause"] == "audit" else self.upsets), "blames a healthy device"
        assert not fields["repeat"] or device in self.wrong or self.upsets[device] > 1, "counts one upset twice"
        if fields["cause"] == "audit":
            self.accused.add(process.identity)
            self.tainted = max(self.tainted, self.computed_in[process.identity])
        else:
            self.counted[process.identity] += 1
            assert self.counted[process.identity] <= self.serials[process.identity], "counts a repeated message"

    def check_exclusion(self, *devices: Device) -> None:
        assert any(device in self.wrong or self.upsets[device] > 1 for device in devices), f"{devices} are healthy"

    def check_end(self) -> None:
        super().check_end()
        if self.controller.core.phase is not Phase.SERVING or self.poison.has_acted:
            return
        assert not self.requests, "a requested check is never answered"
        members = [self.processes[rank] for rank, _ in self.members[self.epoch]]
        wrong = [process for process in members if not self.wrong.keys().isdisjoint(self.devices(process))]
        healthy = len(members) - len(wrong)
        assert not wrong or healthy < 2 or healthy <= len(wrong), "an outvoted rank still serves"
        if self.controller.automation_enabled and len(members) > self.policy.min_ranks:
            in_use = {self.barred.get(gpu) for process in members for gpu in process.gpus}
            assert REASON_CORRUPT_DATA not in in_use, "an excluded GPU serves although it can be spared"


class CorruptedCluster(Corrupted, FaultyCluster):
    """The same on worker nodes, whose pods are evicted for excluded GPUs."""


def is_for_corruption(reason: str) -> bool:
    return reason.endswith((REASON_CORRUPT_DATA, REASON_WRONG_ARITHMETIC))
