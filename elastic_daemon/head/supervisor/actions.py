"""Executes the controller's actions, in order."""

import contextlib
import time
from dataclasses import dataclass
from functools import partial
from typing import assert_never

from elastic_daemon.api.operation_tracker import OperationTracker
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import node_of
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.experts.respread import plan_respread
from elastic_daemon.head.supervisor.http.restart_gate import RestartGate, choose_gate_state
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.head.supervisor.links.build import Links
from elastic_daemon.head.supervisor.state.persistence import Persistence
from elastic_daemon.wire.agent_messages import LeaveRejected


@dataclass(frozen=True)
class ActionExecutor:
    controller: Controller
    links: Links
    persistence: Persistence
    operations: OperationTracker
    http: HttpServers
    restart_gate: RestartGate

    def observe(self, event: p.Event) -> None:
        controller = self.controller
        if isinstance(event, p.FrontendReady):
            self.http.close_public()
        # This must precede the controller, which assigns the GPUs to the rank's next incarnation.
        if isinstance(event, p.RankFailed | p.RankExited) and controller.core.is_current(
            (event.rank, event.incarnation)
        ):
            self.links.verdicts.on_rank_exit(event.incarnation, controller.capacity.gpus.assigned(event.rank))

    def execute(self, actions: tuple[p.Action, ...]) -> None:
        controller = self.controller
        self.links.nodes.record_weights(controller.core.weights.files)
        self.links.adapters.admit_waiting(controller.core.weights.target_digest)
        for action in actions:
            self._execute(action)
        state = choose_gate_state(
            has_served=controller.reporter.has_served,
            stopping=controller.stop_requested or self.links.loop.exit.done(),
            frontend_ready=controller.frontend.is_ready,
        )
        self.restart_gate.set_state(state)

    def _execute(self, action: p.Action) -> None:
        links = self.links
        match action:
            case p.Quiesce() | p.Fence() | p.Regroup() | p.Resume() | p.Respread() | p.StoreExperts():
                links.ranks.send(action)
            case p.CheckIntegrity() | p.ConnectPair():
                links.ranks.send(action)
            case p.ProbeLinks():
                links.nodes.probe_links(action)
            case p.RankParked():
                links.frontend.report_parked(action.incarnation)
            case p.CheckFinished():
                links.frontend.report_check_finished(action)
            case p.StartRank():
                links.adapters.prepare_node(node_of(action.gpus))
                links.nodes.start_rank(action, links.get_settings())
            case p.KillRank():
                if action.corrupted:  # its requests did not cause its exit
                    links.frontend.report_gpu_fault(action.incarnation)
                links.nodes.kill_rank((action.rank, action.incarnation), action.dump_stacks)
            case p.PlanSpread():
                links.tasks.spawn(self._plan_respread(action))
            case p.Publish():
                links.frontend.publish(action.membership)
            case p.StartFrontend():
                links.tasks.spawn(links.start_frontend())
            case p.KillFrontend():
                links.frontend_process.kill()
            case p.RecordEvent():
                links.frontend.record_event(action.name, action.fields)
                links.metrics.record_event(action.name, action.fields)
            case p.RecoveryDone():
                self._record_recovery(action.report)
            case p.OperationChanged():
                self.operations.update(action.report)
            case p.SaveSnapshot():
                self.persistence.on_controller_snapshot(action.snapshot)
            case p.StoreTarget() | p.StoreBarred():
                self.persistence.store(action)
            case p.StopAll():
                links.head_node.ranks.kill_all()
                links.frontend_process.kill()
                links.agents.shut_down()
            case p.LeaveRefused():
                links.agents.send(action.node, LeaveRejected(action.reason))
            case p.ReplaceNode():
                links.tasks.spawn(self._replace_node(action.node))
            case p.Exit():
                links.loop.finish(action)
            case _:
                assert_never(action)

    async def _plan_respread(self, action: p.PlanSpread) -> None:
        self.links.loop.dispatch(await run_in_daemon_thread(partial(plan_respread, action)))

    async def _replace_node(self, node: str) -> None:
        with contextlib.suppress(TimeoutError):  # the outcome is unknown, and the controller assumes an eviction
            self.links.loop.dispatch(await self.links.head.evict_worker(node))

    def _record_recovery(self, report: p.RecoveryReport) -> None:
        links = self.links
        links.metrics.record_recovery(report)
        published = links.frontend.published
        active, lost = ((), ()) if published is None else (published.active, published.excluded)
        links.frontend.recoveries.record(report, len(active), time.time(), [incarnation for _, incarnation in lost])
        seconds = {phase: round(spent, 4) for phase, spent in report.seconds.items()}
        links.events.record(
            "recovery_done", {"epoch": report.epoch, "kind": report.kind, "ranks": report.ranks, "seconds": seconds}
        )
