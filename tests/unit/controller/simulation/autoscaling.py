"""The autoscaler in the simulation: under all faults and commands, and with an external scaler for the worker nodes.

The load changes at random until `HORIZON`, and is constant from then on. The policy sees the whole demand.
"""

import math
from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.policy import AutoscaleConfig, Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation.cluster import Cluster, FaultyCluster, NoFaults, StaticExperts
from tests.unit.controller.simulation.faults import HORIZON
from tests.unit.controller.simulation.world import World

SAMPLE_S, WINDOW_S = 0.25, 1.0
LAST_SAMPLE = HORIZON + 10.0


def is_automatic(operation: str) -> bool:
    return operation.startswith("auto-")


class Autoscaled(World):
    def make_deployment(self, seed: int) -> Policy:
        policy = super().make_deployment(seed)
        self.floor = self.rng.randint(policy.min_ranks, policy.target)
        self.demand = 0
        self.paused = False  # by a command that the controller has confirmed
        self.manual_scales: set[str] = set()
        self.decisions: list[tuple[float, int]] = []  # time, change
        self.disturbed_at = HORIZON  # the last change of the load, or of the group by anything but the autoscaler
        self.saved = 0.0
        return replace(policy, shrink_grace_s=1.0, autoscale=AutoscaleConfig("on", self.floor, WINDOW_S))

    def play(self) -> None:
        self.later(SAMPLE_S, self.sample)
        super().play()

    def sample(self) -> None:
        if self.now < HORIZON and self.rng.random() < 0.2:
            self.demand = self.rng.choice((0, self.rng.randint(0, self.policy.max_ranks + 1)))
        if self.now < HORIZON and self.paused and self.rng.random() < 0.2:
            self.dispatch(p.AutoscaleSwitched(True))
        if (view := self.published) is not None and self.frontend_reported:  # late samples arrive in any phase
            self.dispatch(p.LoadSampled(len(view.active) - len(view.draining), 10, requests=8 * self.demand))
        if self.now < LAST_SAMPLE:
            self.later(SAMPLE_S, self.sample)

    def observe(self, event: p.Event, genuine: bool) -> None:
        super().observe(event, genuine)
        if isinstance(event, p.AutoscaleSwitched):
            self.paused = not event.enabled

    def on_failover(self, snapshot: p.ControllerSnapshot, alive: set[p.Identity], controller: Controller) -> None:
        assert snapshot.autoscale is not None and snapshot.autoscale.gpu_seconds_saved >= self.saved
        if any(map(is_automatic, self.running)) or self.unexecuted:  # its end may not have been reported
            self.target = len(snapshot.wanted)
        self.paused, self.disturbed_at = not snapshot.autoscale.enabled, max(self.disturbed_at, self.now)
        super().on_failover(snapshot, alive, controller)

    def check_action(self, action: p.Action) -> None:
        match action:
            case p.SaveSnapshot(snapshot):
                assert snapshot.autoscale is not None and snapshot.autoscale.gpu_seconds_saved >= self.saved
                self.saved = snapshot.autoscale.gpu_seconds_saved
            case p.RecordEvent("autoscale_decided", fields):
                assert not self.recovering and not self.running, "decides during a recovery or an operation"
                assert self.snapshot is not None and self.snapshot.stop_by is None, "decides during a shutdown"
                assert not self.paused and self.controller.automation_enabled, "overrules an operator"
                assert fields["target"] <= self.policy.max_ranks
                self.decisions.append((self.now, fields["target"] - fields["ranks"]))
                self.num_commands += 1
            case p.RecordEvent("rank_left", fields) if "autoscaler" in fields["reason"]:
                self.accused.add((fields["rank"], fields["incarnation"]))
                left = set(self.members[self.epoch]) - self.dead
                staying = [rank for rank, _ in left if self.controller.core.ranks[rank].state is not RankState.RETIRED]
                assert len(staying) >= self.floor, f"a shrink leaves {staying}"
            case p.RecordEvent("rank_excluded" | "host_leaving" | "supervisor_stalled"):
                self.disturbed_at = max(self.disturbed_at, self.now)
            case p.StoreTarget():
                assert not any(map(is_automatic, self.running)), "stores an automatic size"
        super().check_action(action)

    def check_operation(self, report: p.OperationReport) -> None:
        assert not is_automatic(report.busy_with or ""), "an operator waits for the autoscaler"
        if not is_automatic(report.operation):
            self.disturbed_at = max(self.disturbed_at, self.now)
            is_accepted = report.state in (p.OperationState.RUNNING, p.OperationState.DONE)
            if report.kind is p.OperationKind.SCALE and is_accepted and report.operation not in self.manual_scales:
                self.manual_scales.add(report.operation)
                self.paused = True
            return super().check_operation(report)
        assert report.operation not in self.ended, "reuses an id"
        if report.operation not in self.running:
            assert self.kept_out.isdisjoint(report.ranks), "restarts a rank that an operator took out"
        self.running.add(report.operation)
        assert self.running == {report.operation}, "two operations at once"
        if report.state.ended:
            self.running.clear()
            self.ended.add(report.operation)
            self.target = len(self.controller.operations.committed_wanted)

    def check_end(self) -> None:
        super().check_end()
        changes = [change for at, change in self.decisions if at > self.disturbed_at + WINDOW_S]
        assert all(change > 0 for change in changes) or len(changes) == 1, f"flaps under constant load: {changes}"


class AutoscaledCluster(Autoscaled, FaultyCluster):
    pass


class ExternallyScaled(Autoscaled, Cluster):
    """Nothing fails. A StatefulSet follows `recommended_hosts`, and removes its last pod even if that has ranks."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.faults, self.serving = NoFaults(self), StaticExperts(self)
        self.error_rate, self.supervisors.trap, self.poison.request = 0.0, None, None

    def sample(self) -> None:
        super().sample()
        hosts = self.controller.health_snapshot(self.now).autoscale.recommended_hosts
        pods = sorted((name for name, pod in self.pods.items() if pod.stop_by is None), key=lambda n: (len(n), n))
        if self.replicas < hosts:
            self.replicas += 1
            self.create_pod()
        elif hosts < self.replicas == len(pods):
            assert len({q.node for q in self.processes.values() if q.identity not in self.dead}) <= hosts
            self.replicas -= 1
            self.terminate(self.pods[pods[-1]], replaced=False)

    def check_action(self, action: p.Action) -> None:
        super().check_action(action)
        assert self.controller.core.phase is not Phase.UNAVAILABLE

    def check_end(self) -> None:
        super().check_end()
        health = self.controller.health_snapshot(self.now)
        needed = min(max(self.demand, self.floor), self.policy.max_ranks)
        assert health.status is Status.OK and health.active == health.autoscale.recommended_ranks
        # After waves of load, the policy keeps room for the last peak.
        assert needed <= health.active <= max(self.floor, 3 * self.demand)
        assert len(self.pods) == health.autoscale.recommended_hosts >= math.ceil(health.active / self.ranks_per_node)
        assert all(map(self.is_ready, self.pods.values()))
