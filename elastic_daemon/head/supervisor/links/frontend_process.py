"""Forks, kills and reaps the front end through the head node's zygote."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed, ElasticError
from elastic_daemon.head.supervisor.links.master import MasterLink
from elastic_daemon.node.processes.launcher import ChildProcess, ZygoteClient
from elastic_daemon.node.ranks import dump_stacks_and_kill
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.frontend_messages import FrontendSettings
from elastic_daemon.wire.zygote_messages import ForkFrontend


@dataclass
class FrontendProcess:
    """`on_gone` is called as soon as the front end exits. `FrontendExited` follows, with the exit status."""

    zygote: ZygoteClient
    master: MasterLink
    runtime: RuntimePaths
    listeners: Sequence[socket.socket]
    tasks: BackgroundTasks
    dispatch: Callable[[p.Event], None]
    on_gone: Callable[[], None]
    _child: ChildProcess | None = field(default=None, init=False)

    @property
    def is_running(self) -> bool:
        return self._child is not None

    def adopt(self, pid: int) -> None:
        self._child = ChildProcess(pid, self._on_exit)

    async def start(self, get_settings: Callable[[], FrontendSettings], tls: TlsConfig | None) -> None:
        if self.is_running:  # a standby forks it early
            return
        await self.master.check_runtime_dir()
        request = ForkFrontend(
            control_socket=self.runtime.control_socket,
            http_socket=self.runtime.http_socket,
            listen_fds=tuple(listener.fileno() for listener in self.listeners),
            settings=get_settings(),
            tls=tls,
            relay_socket=self.runtime.relay_socket,
            nodes_socket=self.runtime.nodes_socket,
            **self.runtime.zmq_addresses,
        )
        try:
            self._child = await self.zygote.fork(request, self._on_exit)
        except ControlClosed:
            pass  # the zygote has exited, which stops the daemon
        except ElasticError as error:
            self.dispatch(p.FrontendExited(str(error)))

    async def discard(self) -> None:
        """End a front end that has not served yet, without any report."""
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            await child.exited.wait()
            await self.zygote.reap(child)

    def kill(self, *, dump_stacks: bool = False) -> None:
        if self._child is not None and dump_stacks:
            dump_stacks_and_kill(self._child)
        elif self._child is not None:
            self._child.kill()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the front end has exited, or return after `timeout_s`."""
        if self._child is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._child.exited.wait(), timeout_s)

    def _on_exit(self, child: ChildProcess) -> None:
        if child is self._child:  # otherwise it was discarded
            self.tasks.spawn(self._reap(child))

    async def _reap(self, child: ChildProcess) -> None:
        self._child = None
        self.on_gone()
        try:
            status = await self.zygote.reap(child)
        except ControlClosed as error:
            status = str(error)
        self.dispatch(p.FrontendExited(status))
