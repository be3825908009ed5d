"""The sandbox zygote, which forks sandboxes for one API server, because a process with threads cannot.

It sends its pid to the API server as a heartbeat. Each sandbox comes with a status socket. The zygote sends the
sandbox's pid and later its wait status there, and kills it if the other end closes.
"""

import contextlib
import faulthandler
import gc
import os
import selectors
import signal
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import structlog

from elastic_daemon.frontend.sandbox.process import serve_jobs
from elastic_daemon.node.processes.fork import fork
from watchdog.system.linux import pidfd_open

log = structlog.get_logger(__name__)

NUMBER = struct.Struct("<i")
HEARTBEAT_INTERVAL_S = 1.0


def run_zygote(requests: socket.socket, make_state: Callable[[], Any], cache_bytes: int = 0) -> None:
    """Serve an API server until it closes `requests`. Call this in a process without threads.

    `make_state` builds what all jobs share, and must leave no threads. Its caches may grow to `cache_bytes` in each
    sandbox.
    """
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a draining API server still needs its sandboxes
    state = make_state()
    gc.freeze()
    with contextlib.suppress(ConnectionError):
        _Zygote(requests, state, cache_bytes).run()


@dataclass(frozen=True)
class _Child:
    pid: int
    status: socket.socket


class _Zygote:
    def __init__(self, requests: socket.socket, state: Any, cache_bytes: int) -> None:
        self._requests, self._state, self._cache_bytes = requests, state, cache_bytes
        self._selector = selectors.PollSelector()
        self._selector.register(requests, selectors.EVENT_READ)

    def run(self) -> None:
        while True:
            with contextlib.suppress(BlockingIOError):
                self._requests.send(NUMBER.pack(os.getpid()), socket.MSG_DONTWAIT)
            if not (events := self._selector.select(HEARTBEAT_INTERVAL_S)):
                continue
            key, _ = events[0]  # handling one event can make the next one stale
            if key.fileobj is self._requests:
                data, fds, _, _ = socket.recv_fds(self._requests, 1, 2, socket.MSG_CMSG_CLOEXEC)
                if not data:
                    return
                self._start([socket.socket(fileno=fd) for fd in fds])
            elif key.fileobj is key.data.status:
                self._selector.unregister(key.fileobj)
                os.kill(key.data.pid, signal.SIGKILL)
            else:
                self._reap(key.data, key.fd)

    def _start(self, sockets: list[socket.socket]) -> None:
        """If this fails, the status socket closes without a status."""
        with contextlib.ExitStack() as to_close:
            for sock in sockets:
                to_close.enter_context(sock)
            try:
                jobs, status = sockets  # the kernel drops descriptors beyond the limit
                others = [key.data.status for key in self._selector.get_map().values() if key.data]
                pid = fork("sandbox", lambda: self._serve(jobs), close=(self._requests, status, *others)).pid
            except (OSError, ValueError) as error:
                log.warning("sandbox_not_forked", error=str(error))
                return
            jobs.close()
            to_close.pop_all()
        with contextlib.suppress(ConnectionError):
            status.send(NUMBER.pack(pid))
        for source in (status, pidfd_open(pid)):
            self._selector.register(source, selectors.EVENT_READ, _Child(pid, status))

    def _serve(self, jobs: socket.socket) -> int:
        faulthandler.disable()  # a crash here is the client's error, which it gets in the response
        with contextlib.suppress(ConnectionError):
            return serve_jobs(jobs, self._state, self._cache_bytes)
        return 0

    def _reap(self, child: _Child, pidfd: int) -> None:
        self._selector.unregister(pidfd)
        os.close(pidfd)
        with contextlib.suppress(KeyError):
            self._selector.unregister(child.status)
        with child.status, contextlib.suppress(ConnectionError):
            child.status.send(NUMBER.pack(os.waitpid(child.pid, 0)[1]))
