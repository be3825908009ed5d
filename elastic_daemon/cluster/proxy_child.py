"""The hub and the client proxies as children: forks whose event loop sends heartbeats through shared memory."""

from __future__ import annotations

import asyncio
import mmap
import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial

from elastic_daemon.node.processes.event_loop_liveness import HANG_POLL_INTERVAL_S
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS, ForkedProcess, fork
from watchdog.system.child import Child, Exited, Hung, RestartPolicy


class ProxyChild(Child[ForkedProcess]):
    """Each process calls `prepare`, and runs the coroutine that it returns in a new event loop."""

    def __init__(self, title: str, prepare: Callable[[], Awaitable[None]], hang_timeout_s: float) -> None:
        self._heartbeat_flag = mmap.mmap(-1, 1)  # set by the process, cleared by `check`
        policy = RestartPolicy(backoff_s=(0.0, 0.5), window_s=1.0, hang_timeout_s=hang_timeout_s, abandons_hung=True)
        super().__init__(partial(fork, title, partial(self._run, prepare)), policy)

    def check(self) -> Hung | Exited | None:
        if self._heartbeat_flag[0]:
            self._heartbeat_flag[0] = 0
            self.heartbeat()
        return super().check()

    def _run(self, prepare: Callable[[], Awaitable[None]]) -> None:
        ignore_control_signals()
        asyncio.run(self._send_heartbeats(prepare()))

    async def _send_heartbeats(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        while not task.done():
            self._heartbeat_flag[0] = 1
            await asyncio.wait([task], timeout=HANG_POLL_INTERVAL_S)
        task.result()


def ignore_control_signals() -> None:
    """Leave signals to the top-level process, which needs its proxies while it drains."""
    os.setpgid(0, 0)
    signal.set_wakeup_fd(-1)
    for signum in CONTROL_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
