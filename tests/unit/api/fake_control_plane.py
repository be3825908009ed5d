"""A fake supervisor with a real controller and operation tracker, and simulated ranks. Only `tick` advances time."""

from collections import deque
from dataclasses import replace
from typing import Any

from elastic_daemon.api.group_reports import RecoveryHistory
from elastic_daemon.api.operation_tracker import OperationTracker
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.experts.respread import plan_respread
from elastic_daemon.controller.health_report import HealthView, PlacementView
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.placement import initial
from elastic_daemon.controller.policy import AutoscaleConfig, Policy
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.rank_messages import to_expert_map
from watchdog.gpu_names import resolve_gpu_uuid

LAYERS = 2
POLICY = Policy(target=4, experts=16, slots=8, max_ranks=6, join_delay_s=0.0)
AUTOSCALE_POLICY = replace(POLICY, autoscale=AutoscaleConfig("on", min_ranks=3))
GPU = "GPU-00000000-0000-0000-0000-000000000001"


class FakeControlPlane:
    """Ranks and the front end reply at once. While `auto_reply` is false, their replies are queued until `resume`."""

    def __init__(self, policy: Policy = POLICY) -> None:
        self.events = EventLog()
        self.metrics = Metrics()
        self.recoveries = RecoveryHistory()
        self.is_loop_alive = True
        self.min_ranks, self.max_ranks = 2, policy.max_ranks
        self.automation = True
        self.released: list[str] = []
        self.stored: list[int] = []
        self.auto_reply = True
        self.adapters = None
        self.operations = OperationTracker(self.dispatch)
        self._policy = policy
        self.now = 0.0
        self._replies: deque[p.Event] = deque()
        self._expert_maps: dict[int, p.ExpertMap] = {}
        self.controller: Controller | None = Controller(policy, self.now)
        self.execute(self.controller.start(self.now))

    def health(self) -> HealthView:
        snapshot = self.controller.health_snapshot(self.now) if self.controller is not None else None
        return HealthView(snapshot, "tiny-moe", 4, 0, {}, {}, 1e9)

    def placement(self) -> PlacementView | None:
        return self.controller.placement if self.controller is not None else None

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        return {}

    def diagnostics(self) -> dict[str, Any]:
        return {"settings": {}, "gpus": []}

    async def reload(self) -> dict[str, Any]:
        return {"file": None, "applied": [], "values": {}, "needs_restart": []}

    def set_automation(self, enabled: bool) -> None:
        self.automation = enabled
        self.dispatch(p.AutomationSwitched(enabled))

    def set_autoscale(self, enabled: bool) -> None:
        self.dispatch(p.AutoscaleSwitched(enabled))

    def release_gpu(self, uuid: str) -> str:
        self.released.append(uuid := resolve_gpu_uuid(uuid, [GPU]))
        return uuid

    def dispatch(self, event: p.Event) -> None:
        if self.controller is not None:
            self._apply_actions(self.controller.handle(event, self.now))
            if self.auto_reply:
                self._settle()

    @property
    def active(self) -> list[int]:
        assert self.controller is not None
        return [row.rank for row in self.controller.health_snapshot(self.now).ranks if row.state.value == "active"]

    def resume(self) -> None:
        self.auto_reply = True
        self._settle()

    def execute(self, actions: tuple[p.Action, ...]) -> None:
        self._apply_actions(actions)
        self._settle()

    def tick(self, seconds: float) -> None:
        assert self.controller is not None
        end = self.now + seconds
        while (deadline := self.controller.next_deadline()) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.dispatch(p.Tick())
        self.now = end

    def lose(self, rank: int) -> None:
        """Simulate the exit of a rank's process."""
        assert self.controller is not None
        (row,) = [row for row in self.controller.health_snapshot(self.now).ranks if row.rank == rank]
        self.dispatch(p.RankExited(rank, row.incarnation, "process ended"))

    def _settle(self) -> None:
        """Deliver all queued replies and due ticks."""
        assert self.controller is not None
        while True:
            deadline = self.controller.next_deadline()
            if self._replies:
                event = self._replies.popleft()
            elif deadline is not None and deadline <= self.now:
                event = p.Tick()
            else:
                return
            self._apply_actions(self.controller.handle(event, self.now))

    def _apply_actions(self, actions: tuple[p.Action, ...]) -> None:
        for action in actions:
            match action:
                case p.OperationChanged():
                    self.operations.update(action.report)
                case p.StoreTarget():
                    self.stored.append(action.target)
                case _:
                    self._replies.extend(self._replies_to(action))

    def _replies_to(self, action: p.Action) -> list[p.Event]:
        assert self.controller is not None
        incarnations = {row.rank: row.incarnation for row in self.controller.health_snapshot(self.now).ranks}
        match action:
            case p.StartRank():
                placement = initial(self._policy.experts, LAYERS, sorted({*action.members, action.rank}), action.slots)
                self._expert_maps[action.rank] = to_expert_map(placement.expert_maps[action.rank])
                return [p.RankReady(action.rank, action.incarnation, LAYERS, self._expert_maps[action.rank])]
            case p.KillRank():
                return [p.RankExited(action.rank, action.incarnation, "killed")]
            case p.Quiesce():
                return [p.RankQuiesced(action.rank, incarnations[action.rank], action.epoch)]
            case p.Fence():
                expert_map = self._expert_maps[action.rank]
                return [p.RankFenced(action.rank, incarnations[action.rank], action.epoch, expert_map)]
            case p.Regroup():
                self._expert_maps[action.rank] = to_expert_map(action.placement.expert_maps[action.rank])
                seconds = {"group": 0.0, "repair": 0.0}
                return [p.RankRegrouped(action.rank, incarnations[action.rank], action.epoch, seconds)]
            case p.Respread():
                self._expert_maps[action.rank] = expert_map = to_expert_map(action.placement.expert_maps[action.rank])
                header = (action.rank, incarnations[action.rank], action.epoch, action.serial)
                return [p.RankRespread(*header, expert_map, 0.0, 0)]
            case p.PlanSpread():
                return [plan_respread(action)]
            case p.StartFrontend():
                return [p.FrontendReady()]
            case p.Publish():
                return self._replies_to_membership(action.membership)
        return []

    @staticmethod
    def _replies_to_membership(membership: p.MembershipSnapshot) -> list[p.Event]:
        if membership.status not in (Status.OK, Status.DEGRADED):
            return []
        synced: list[p.Event] = [p.FrontendSynced(membership.epoch, 0, 0, 0, 0, 0)]
        if membership.draining:
            synced.append(
                p.FrontendMoved(membership.epoch, tuple(incarnation for _, incarnation in membership.draining))
            )
        return synced
