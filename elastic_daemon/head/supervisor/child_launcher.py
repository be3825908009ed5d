"""Starts and kills the supervisor's children: the front end, and the ranks on the node that has their GPUs."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed, ElasticError
from elastic_daemon.head.supervisor.master_link import MasterLink
from elastic_daemon.head.supervisor.nodes import WorkerNodes
from elastic_daemon.node.kv_pool.manager import NodePool
from elastic_daemon.node.processes.children import ChildProcesses
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.wire.frontend_messages import FrontendSettings
from elastic_daemon.wire.zygote_messages import ForkFrontend, ForkRank


def make_fork_rank(action: p.StartRank, settings: Settings, runtime: RuntimePaths) -> ForkRank:
    return ForkRank(
        rank=action.rank,
        incarnation=action.incarnation,
        members=action.members,
        slots=action.slots,
        tp_size=len(action.gpus),
        gpus=action.gpus if settings.device is Device.CUDA else (),
        log_level=settings.log_level,
        control_socket=runtime.control_socket,
        fence_word=str(runtime.fence_word),
        scratch_dir=str(runtime.scratch),
        heartbeat_dir=str(runtime.stable_path),
        host_copies_dir=str(runtime.experts_dir) if settings.host_copies_enabled else None,
        input_address=runtime.zmq_addresses["input_address"],
        output_address=runtime.zmq_addresses["output_address"],
    )


@dataclass(frozen=True, kw_only=True)
class ChildLauncher:
    """A failed fork is reported to `dispatch`, as the failure of that child."""

    get_settings: Callable[[], Settings]
    get_frontend_settings: Callable[[], FrontendSettings]
    runtime: RuntimePaths
    listeners: Sequence[socket.socket]
    master: MasterLink
    processes: ChildProcesses
    nodes: WorkerNodes
    kv_pool: NodePool
    dispatch: Callable[[p.Event], None]

    async def start_rank(self, action: p.StartRank) -> None:
        request = make_fork_rank(action, self.get_settings(), self.runtime)
        if self.nodes.start_rank(action.gpus, request):
            return
        await self.master.check_runtime_dir()
        try:
            await self.processes.fork_rank(self.kv_pool.assign(request))
        except ControlClosed:
            pass  # the zygote exited, and its callback stops the daemon
        except ElasticError as error:
            self.kv_pool.on_rank_exit((action.rank, action.incarnation))
            self.dispatch(p.RankFailed(action.rank, action.incarnation, str(error), by_device=False))

    def kill_rank(self, action: p.KillRank) -> None:
        identity = action.rank, action.incarnation
        if not self.nodes.kill_rank(identity, action.dump_stacks):
            self.processes.kill_rank(identity, action.dump_stacks)

    def watch_lifeline(self, identity: p.Identity, lifeline: str) -> None:
        if not self.nodes.watch_lifeline(identity, lifeline):
            self.processes.watch_lifeline(identity, lifeline)

    async def start_frontend(self) -> None:
        if self.processes.has_frontend:  # a standby forks it early
            return
        await self.master.check_runtime_dir()
        request = ForkFrontend(
            control_socket=self.runtime.control_socket,
            http_socket=self.runtime.http_socket,
            listen_fds=tuple(listener.fileno() for listener in self.listeners),
            settings=self.get_frontend_settings(),
            tls=self.get_settings().tls,
            relay_socket=self.runtime.relay_socket,
            **self.runtime.zmq_addresses,
        )
        try:
            await self.processes.fork_frontend(request)
        except ControlClosed:
            pass
        except ElasticError as error:
            self.dispatch(p.FrontendExited(str(error)))
