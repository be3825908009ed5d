"""An API server's handle to its sandbox zygote, which the node's zygote forks at its request."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Final

import structlog

from elastic_daemon.frontend.sandbox.zygote import NUMBER
from watchdog.system.child import Child, Exited, Hung, NotStarted, RestartPolicy

log = structlog.get_logger(__name__)

ZYGOTE_POLICY: Final = RestartPolicy(
    backoff_s=(0.0, 0.5, 1.0, 2.0, 4.0, 8.0), window_s=10.0, hang_timeout_s=4.0, start_timeout_s=60.0
)


class ZygoteHandle:
    """Closing the socket counts as a kill, because the node's zygote kills the process when it forks the next."""

    def __init__(self, launcher: socket.socket, on_change: Callable[[], None]) -> None:
        self.pid = 0  # until its first heartbeat
        self.socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._loop = asyncio.get_running_loop()
        with theirs, contextlib.ExitStack() as on_failure:
            on_failure.enter_context(self.socket)
            socket.send_fds(launcher, [b"\0"], [theirs.fileno()], socket.MSG_DONTWAIT)
            on_failure.pop_all()
        self.socket.setblocking(False)
        self._loop.add_reader(self.socket.fileno(), self._receive, on_change)

    def _receive(self, on_change: Callable[[], None]) -> None:
        try:
            (self.pid,) = NUMBER.unpack(self.socket.recv(NUMBER.size) or NUMBER.pack(0))
        except ConnectionError:
            self.pid = 0
        if not self.pid:
            self.close()
        on_change()

    def poll(self) -> int | None:
        return 1 if self.socket.fileno() < 0 else None

    def send_signal(self, signum: int) -> None:
        self.close()

    def close(self) -> None:
        if self.poll() is None:
            self._loop.remove_reader(self.socket.fileno())
            self.socket.close()


class SandboxZygote:
    """Keeps a sandbox zygote running. Create this in the event loop."""

    def __init__(self, launcher: socket.socket) -> None:
        self._child = Child(lambda: ZygoteHandle(launcher, self._on_message), ZYGOTE_POLICY)
        self._timer: asyncio.TimerHandle | None = None
        self._poll()

    @property
    def handle(self) -> ZygoteHandle | None:
        """None while there is no zygote."""
        return self._child.process

    def close(self) -> None:
        self._child.stop()
        if self._timer is not None:
            self._timer.cancel()

    def _on_message(self) -> None:
        if self._child.pid:
            self._child.heartbeat()
        else:
            self._poll()

    def _poll(self) -> None:
        while (event := self._child.poll()) is not None:
            match event:
                case Hung():
                    log.error("sandbox_zygote_hung", seconds=event.timeout_s)
                case Exited():
                    log.error("sandbox_zygote_exited", again_s=self._child.restart_delay_s)
                case NotStarted() if not event.repeated:
                    log.error("sandbox_zygote_not_started", error=str(event.error))
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._child.next_poll_s, self._poll)


def serve_zygote_request(launcher: socket.socket, fork: Callable[[socket.socket], None]) -> bool:
    """Pass the next request to `fork`, in the node's zygote. Return False if the API server has exited."""
    data, fds, _, _ = socket.recv_fds(launcher, 1, 1, socket.MSG_CMSG_CLOEXEC)
    for fd in fds:
        with socket.socket(fileno=fd) as requests:
            fork(requests)
    return bool(data)
