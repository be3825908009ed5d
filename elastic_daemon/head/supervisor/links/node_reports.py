"""Handles the reports of nodes, which are the same for the head node and for worker nodes."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import assert_never

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.links.ranks import RankLinks, make_exit_event
from elastic_daemon.head.supervisor.links.verdicts import VerdictIntake
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.zygote_messages import DownloadProgress


@dataclass(frozen=True)
class NodeReports:
    roster: Roster
    dispatch: Callable[[p.Event], None]
    ranks: RankLinks
    frontend: FrontendLink
    verdicts: VerdictIntake
    report_progress: Callable[[str], None]
    events: EventLog
    on_adapter_file: Callable[[m.AdapterFileReply], None]
    on_address: Callable[[str, m.NodeAddress], None]

    def handle(self, node: str, report: m.NodeReport) -> None:
        """Raise ReportRejected for a verdict that does not apply."""
        match report:
            case m.RankExited(rank, incarnation, exit_reason):
                if self.roster.remove_rank(node, identity := (rank, incarnation)):
                    if exit_reason is not None:
                        self.frontend.report_exit_cause(identity, exit_reason)
                    self.dispatch(make_exit_event(identity, exit_reason))
                    self.forget_rank(identity)
            case m.EpochFenced(epoch):
                self.roster.barrier.on_fenced(node, epoch)
                self.ranks.flush()
            case m.RankForked(rank, incarnation, pids):
                self.roster.on_rank_forked(node, (rank, incarnation), pids)
            case m.RankForkFailed(rank, incarnation, error):
                self.roster.remove_rank(node, (rank, incarnation))
                self.dispatch(p.RankFailed(rank, incarnation, error, by_device=False))
            case m.RankReaped(rank, incarnation, status):
                self.frontend.report_exit_cause((rank, incarnation), status)
            case m.NodeGpus(gpus):
                if (seen := self.roster.on_gpus(node, gpus)) is not None:
                    self.dispatch(seen)
            case m.NodeVerdict(body):
                self.verdicts.on_verdict(node, body)
            case m.CheckpointStatus(error):
                self._on_checkpoint_status(node, error)
            case p.Standstill():
                self.dispatch(report)
            case p.CopiesListed() | p.CopiesDropped() | p.LinksProbed() | p.NetworkChanged():
                self.dispatch(replace(report, node=node))
            case m.NodeAddress():
                self.on_address(node, report)
            case m.AdapterFileReply():
                self.on_adapter_file(report)
            case DownloadProgress():
                self.report_progress(str(report) if node == HEAD_NODE else f"node {node} is {report}")
            case _:
                assert_never(report)

    def _on_checkpoint_status(self, name: str, error: str | None) -> None:
        if error != (node := self.roster.nodes[name]).checkpoint_error:
            self.events.record("checkpoint_status", {"host": name or "localhost", "error": error})
        node.checkpoint_error = error

    def forget_rank(self, identity: p.Identity) -> None:
        self.ranks.remove_rank(identity)
        self.frontend.remove_rank(identity[1])
