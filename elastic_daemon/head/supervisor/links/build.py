"""Builds the supervisor's connections to the other processes. Each depends only on those that precede it."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from elastic_daemon.api.group_reports import RecoveryHistory
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.controller.shutdown import EXIT_FRONTEND_FAILED
from elastic_daemon.head.master.process import SupervisorResources
from elastic_daemon.head.supervisor.adapters.changes import AdapterChanges
from elastic_daemon.head.supervisor.control_loop import ControlLoop
from elastic_daemon.head.supervisor.leadership import Head
from elastic_daemon.head.supervisor.links.agents import AgentLinks
from elastic_daemon.head.supervisor.links.frontend import FrontendLink, make_frontend_settings
from elastic_daemon.head.supervisor.links.frontend_process import FrontendProcess
from elastic_daemon.head.supervisor.links.head_node import HeadNodeOwner, make_node_config
from elastic_daemon.head.supervisor.links.master import MasterLink
from elastic_daemon.head.supervisor.links.node_reports import NodeReports
from elastic_daemon.head.supervisor.links.nodes import NodeLink, NodeLinks
from elastic_daemon.head.supervisor.links.ranks import RankLinks
from elastic_daemon.head.supervisor.links.systemd import SystemdReporter
from elastic_daemon.head.supervisor.links.verdicts import VerdictIntake
from elastic_daemon.head.supervisor.state.snapshot import SupervisorSnapshot
from elastic_daemon.node.node import Node
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.master_messages import RuntimeDirStatus
from watchdog.system.sd_notify import SystemdNotifier


@dataclass(frozen=True, kw_only=True)
class Links:
    get_settings: Callable[[], Settings]  # a reload replaces them
    runtime: RuntimePaths
    events: EventLog
    metrics: Metrics
    loop: ControlLoop
    tasks: BackgroundTasks
    master: MasterLink
    systemd: SystemdReporter
    roster: Roster
    nodes: NodeLinks
    frontend: FrontendLink
    ranks: RankLinks
    verdicts: VerdictIntake
    adapters: AdapterChanges
    head_node: Node
    frontend_process: FrontendProcess
    agents: AgentLinks
    head: Head

    async def start_frontend(self) -> None:
        await self.frontend_process.start(lambda: self.frontend.settings, self.get_settings().tls)


def record_restart(events: EventLog, metrics: Metrics, cause: str) -> None:
    metrics.record_restart(cause)
    events.record("unplanned_restart", {"cause": cause})


def build_links(
    get_settings: Callable[[], Settings],
    resources: SupervisorResources,
    predecessor: SupervisorSnapshot | None,
    open_public_port: Callable[[], None],
    first_event_id: int,
) -> Links:
    """`open_public_port` is called whenever no front end accepts connections."""
    settings, runtime = get_settings(), resources.runtime
    events, metrics = EventLog(resources.events, first_event_id), Metrics(resources.metrics)
    loop = ControlLoop(is_takeover=predecessor is not None)
    tasks = BackgroundTasks(loop.abort)

    def on_runtime_dir_status(status: RuntimeDirStatus) -> None:
        if status.moved or status.error != runtime.error:
            runtime.error = status.error
            events.record("runtime_dir_lost", {"runtime_dir": str(settings.runtime_dir), "trouble": status.error})
            loop.dispatch(p.RuntimeDirLost(status.error))

    master = MasterLink(resources.master_link, on_runtime_dir_status)
    is_ready = predecessor is not None and predecessor.controller.served
    notifier = SystemdNotifier(resources.supervision, master.notify, ready=is_ready)
    systemd = SystemdReporter(settings, notifier, master.send_heartbeat)

    roster = Roster(() if predecessor is None else predecessor.controller.ranks)
    nodes = NodeLinks(roster, loop.dispatch)
    recoveries = RecoveryHistory(resources.recoveries)
    frontend = FrontendLink(
        make_frontend_settings(settings),
        events,
        metrics,
        recoveries,
        loop.dispatch,
        open_public_port,
        lambda: node.model,
    )
    ranks = RankLinks(frontend, nodes, roster.barrier, metrics, loop.dispatch, settings.log_level)
    verdicts = VerdictIntake(events, metrics, loop.health_snapshot, loop.dispatch, frontend.report_gpu_fault)
    frontend.adapters = None if predecessor is None else predecessor.adapters
    adapters = AdapterChanges(
        get_settings, runtime, events, roster, nodes, frontend, ranks, tasks, lambda: node, lambda: head.term
    )
    progress, on_file = systemd.report_progress, adapters.copies.on_reply
    reports = NodeReports(
        roster, loop.dispatch, ranks, frontend, verdicts, progress, events, on_file, nodes.set_address
    )

    owner = HeadNodeOwner(loop, reports, master, settings.runtime_dir)
    saved_node = None if predecessor is None else predecessor.node
    node = Node(make_node_config(settings), owner, events, runtime, resources.fence, resources.zygote, saved_node)
    nodes.add(HEAD_NODE, NodeLink(node.handle))
    agents = AgentLinks(roster, nodes, reports, events, settings.runtime_dir, loop.finish)
    head = Head(
        settings, loop, roster, agents, frontend, events, resources.listeners, partial(record_restart, events, metrics)
    )

    def on_frontend_gone() -> None:
        frontend.on_exit()
        if not loop.has_ranks:
            return loop.finish(p.Exit(EXIT_FRONTEND_FAILED, "the front end exited before the head took over"))
        open_public_port()

    frontend_process = FrontendProcess(
        node.zygote, master, runtime, resources.listeners, tasks, loop.dispatch, on_frontend_gone
    )
    return Links(
        get_settings=get_settings,
        runtime=runtime,
        events=events,
        metrics=metrics,
        loop=loop,
        tasks=tasks,
        master=master,
        systemd=systemd,
        roster=roster,
        nodes=nodes,
        frontend=frontend,
        ranks=ranks,
        verdicts=verdicts,
        adapters=adapters,
        head_node=node,
        frontend_process=frontend_process,
        agents=agents,
        head=head,
    )
