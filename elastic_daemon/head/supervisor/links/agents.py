"""The supervisor's connections to agents. It feeds the roster, and executes what admission and timeouts decide."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon import __version__
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.nodes import roster as r
from elastic_daemon.controller.nodes.admission import Admission, JoinRequirements
from elastic_daemon.controller.nodes.head_failover import Adoption, ReplicatedState
from elastic_daemon.controller.nodes.timeouts import CanServeWithout, NodeTimeouts
from elastic_daemon.head.supervisor.links.node_reports import NodeReports
from elastic_daemon.head.supervisor.links.nodes import NodeLink, NodeLinks
from elastic_daemon.head.supervisor.links.page_copies import PageCopies
from elastic_daemon.node.watchdog.reports import ReportRejected
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import agent_messages as m
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.node_messages import KillRank, NodeReport, RankExited
from elastic_daemon.wire.zygote_messages import DownloadProgress

log = structlog.get_logger(__name__)

HEARTBEAT_INTERVAL_S: Final = 0.5


@dataclass
class _Agent:
    peer: AgentPeer
    watchdog: m.NodeWatchdogStatus = field(default_factory=m.NodeWatchdogStatus)


class AgentLinks:
    def __init__(
        self,
        roster: r.Roster,
        links: NodeLinks,
        reports: NodeReports,
        events: EventLog,
        runtime_dir: Path,
        finish: Callable[[p.Exit], None],
    ) -> None:
        self._roster, self._links, self._reports, self._events = roster, links, reports, events
        self._finish = finish
        self._admission = Admission(roster, __version__, node_protocol())
        self._timeouts = NodeTimeouts(roster, time.monotonic())
        self.pages = PageCopies(runtime_dir)
        self.keeps_ranks = False  # whether agents keep their ranks after a shutdown, for the next head
        self._agents: dict[str, _Agent] = {}
        self._invitation: m.JoinConfig | None = None
        self._state: ReplicatedState | None = None
        self._shutdown_deadline: float | None = None
        self._last_download_at = 0.0
        self._changed = asyncio.Event()

    @property
    def watchdog_errors(self) -> tuple[str, ...]:
        agents = self._agents.items()
        return tuple(f"node {name}: {agent.watchdog.error}" for name, agent in agents if agent.watchdog.error)

    @property
    def lasting_ranks(self) -> set[p.Identity]:
        """The ranks whose agents wait for the next head."""
        nodes = {name for name, agent in self._agents.items() if not agent.peer.hello.once}
        return {identity for identity, node in self._roster.worker_ranks.items() if node in nodes}

    # Startup

    def accept_joins(self, requirements: JoinRequirements, invitation: m.JoinConfig, *, may_adopt: bool) -> None:
        """With `may_adopt`, nodes that run an earlier head's ranks wait for `adopt_ranks`."""
        self._invitation = invitation
        self._admission.open(requirements, may_adopt=may_adopt)
        self._flush()

    def change_commit(self, requirements: JoinRequirements, invitation: m.JoinConfig) -> None:
        self._invitation = invitation
        self._admission.change_commit(requirements)
        self._flush()

    @property
    def offered_commit(self) -> str | None:
        return self._admission.offered_commit

    @property
    def heads(self) -> tuple[str, ...]:
        return self._admission.heads

    async def wait_for_capacity(self, ranks: int, timeout_s: float) -> None:
        """Wait until worker nodes can run `ranks` ranks, or offer running ones. Downloads restart the timeout."""
        started_at = asyncio.get_running_loop().time()

        def get_timeout_s() -> float | None:
            downloading_s = max(0.0, self._last_download_at - started_at)
            return None if self._admission.has_capacity(ranks) else downloading_s + timeout_s

        await self._wait(get_timeout_s)

    async def adopt_ranks(self, min_ranks: int, start_timeout_s: float) -> Adoption | None:
        """Take over the ranks of an earlier head, if any are offered."""
        await self._wait(lambda: self._admission.offer_timeout_s(min_ranks))
        adoption = self._admission.adopt_ranks()
        self._flush()
        await self._wait(lambda: self._admission.rejoin_timeout_s(start_timeout_s))
        return adoption

    async def wait_for_reconnect(self, can_serve_without: CanServeWithout) -> None:
        """Wait for the nodes that run the previous supervisor's ranks."""

        def is_expendable(ranks: Collection[p.Identity]) -> bool:
            return self._shutdown_deadline is not None or can_serve_without(ranks)

        await self._wait(lambda: self._timeouts.reconnect_timeout_s(is_expendable))

    async def _wait(self, get_timeout_s: Callable[[], float | None]) -> None:
        """Wait until `get_timeout_s` returns None, or until as much time has passed as it last returned."""
        started_at = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while (timeout_s := get_timeout_s()) is not None:
                    deadline.reschedule(started_at + timeout_s)
                    self._changed.clear()
                    await self._changed.wait()

    # Messages to agents

    def send(self, node: str, message: m.ToAgent) -> None:
        if (agent := self._agents.get(node)) is not None:
            agent.peer.send(message)

    def replicate(self, state: ReplicatedState) -> None:
        """Store the state on all nodes. It reaches each of them before any later command."""
        self._state = state
        for node in self._roster.workers:
            if node.has_joined or node.ranks:
                self.send(node.name, state)

    async def send_heartbeats(
        self,
        get_unready_reason: Callable[[str], str | None],
        are_moves_pending: Callable[[], bool],
        get_client_policy: Callable[[], m.ClientPolicy],
        allows_resets: Callable[[], bool],
    ) -> None:
        while True:
            for node in self._roster.workers:
                reason = get_unready_reason(node.name) if node.has_joined else "joining the head node"
                policy = get_client_policy() if node.has_joined else None
                self.send(node.name, m.HeadHeartbeat(reason, are_moves_pending(), policy, allows_resets()))
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def announce_shutdown(self, within_s: float) -> None:
        """Tell agents to keep their ranks for up to `within_s`, while requests drain. Later calls are ignored."""
        if self._shutdown_deadline is None:
            self._shutdown_deadline = time.monotonic() + within_s
            self._changed.set()
            for name in self._agents:
                self.send(name, m.ShutdownStarted(within_s))

    def shut_down(self) -> None:
        for name in tuple(self._agents):
            self._agents.pop(name).peer.send(m.Shutdown(self.keeps_ranks))
            self._links.remove(name)
        self._roster.forget_workers()

    # Messages from agents

    def on_connect(self, peer: AgentPeer) -> None:
        hello, now = peer.hello, time.monotonic()
        refusal = self._admission.screen(hello.host, hello.release, hello.protocol, now)
        self._flush()
        if refusal is not None:
            return peer.send(m.JoinRejected(refusal.reason, refusal.final))
        self._agents[hello.host] = _Agent(peer)
        self._links.add(hello.host, NodeLink(peer.send, (hello.store_host, hello.store_port)))
        if self._shutdown_deadline is not None:
            peer.send(m.ShutdownStarted(self._shutdown_deadline - now))
        state = m.STATE_DECODER.decode(hello.state.encode()) if hello.state else None
        state = None if state is None else state.received(now)
        ranks = {(rank.rank, rank.incarnation): rank.pids for rank in hello.ranks}
        self._admission.on_connect(
            r.Application(hello.host, hello.gpus, hello.life, ranks, state, hello.is_cut_off, hello.rank_limit), now
        )
        self._flush()

    def on_message(self, peer: AgentPeer, message: m.AgentReport) -> None:
        if not self._is_current(peer):
            return
        name, now = peer.hello.host, time.monotonic()
        self._timeouts.on_heard(name, now)
        match message:
            case m.AgentHeartbeat(pages):
                return self.pages.update((incarnation for _, incarnation in self._roster.nodes[name].ranks), pages, now)
            case m.AgentReady(model, gpus):
                self._admission.on_configured(name, model, gpus)
            case m.AgentFailed(error):
                self._admission.reject(name, error)
            case m.AgentLeaving(within_s):
                self._roster.on_leaving(name, within_s)
            case m.NodeWatchdogStatus():
                self._on_watchdog_status(name, message)
            case _:
                self._on_node_report(name, message)
        self._flush()

    def on_disconnect(self, peer: AgentPeer) -> None:
        if self._is_current(peer):
            self._roster.drop(peer.hello.host, "its agent exited or is unreachable")
            self._flush()

    def check_timeouts(self, now: float, can_serve_without: CanServeWithout) -> None:
        for _, incarnation in self._timeouts.check(now, can_serve_without):
            self.pages.mark_stale(incarnation)
        self._flush()

    def is_serving(self, status: Status, can_serve_without: CanServeWithout) -> bool:
        return self._timeouts.is_serving(status, time.monotonic(), can_serve_without)

    def _is_current(self, peer: AgentPeer) -> bool:
        agent = self._agents.get(peer.hello.host)
        return agent is not None and agent.peer is peer

    def _on_node_report(self, name: str, report: NodeReport) -> None:
        is_own_exit = isinstance(report, RankExited) and (report.rank, report.incarnation) in self._roster.pids
        try:
            self._reports.handle(name, report)
        except ReportRejected as error:
            log.warning("verdict_rejected", reason=str(error))
        if isinstance(report, RankExited) and is_own_exit:
            self.pages.remove(report.incarnation)
        elif isinstance(report, DownloadProgress):
            self._last_download_at = asyncio.get_running_loop().time()

    def _on_watchdog_status(self, name: str, status: m.NodeWatchdogStatus) -> None:
        agent = self._agents[name]
        previous, agent.watchdog = agent.watchdog, status
        if status.error is None:
            self._events.record("watchdog_alive", {"host": name})
        elif previous.error is None or previous.final != status.final:
            self._events.record("watchdog_down", {"reason": status.error, "final": status.final, "host": name})

    def _flush(self) -> None:
        """Execute the roster's output."""
        self._changed.set()
        returning: list[Callable[[], None]] = []
        for output in self._roster.flush():
            match output:
                case r.InviteNode(node, adopt, has_returned):
                    assert self._invitation is not None
                    content = next((one.model.content for one in self._roster.workers if one.model), "")
                    configure = replace(self._invitation.configure, content=content)
                    invitation = replace(self._invitation, configure=configure, adopt=adopt, has_returned=has_returned)
                    if has_returned:
                        returning.append(partial(self._agents[node].peer.send, invitation))
                    else:
                        self.send(node, invitation)
                case r.AcceptNode(node):
                    self.send(node, m.JoinAccepted())
                    if self._state is not None:
                        self.send(node, replace(self._state, now=time.monotonic()))
                case r.RejectNode(node, reason):
                    self.send(node, m.JoinRejected(reason, final=True))
                case r.KillUnknownRank(node, identity):
                    self.send(node, KillRank(*identity, dump_stacks=False))
                case r.DisconnectNode(node, ranks):
                    self._disconnect(node, ranks)
                case r.StepDown(reason):
                    self._finish(p.Exit(1, reason))
                case p.RecordEvent(name, fields):
                    self._events.record(name, fields)
                case _:
                    self._reports.dispatch(output)
        for invite in returning:  # a front end that still counted on these ranks would take a gap for their next token
            self._reports.frontend.call_when_current(invite)

    def _disconnect(self, node: str, ranks: tuple[p.Identity, ...]) -> None:
        if (agent := self._agents.pop(node, None)) is not None:  # the loss may have ended the daemon
            agent.peer.close()
            self._links.remove(node)
        for identity in ranks:
            self._reports.forget_rank(identity)
            self.pages.remove(identity[1])
        self._reports.ranks.flush()  # the fence barrier no longer waits for it
