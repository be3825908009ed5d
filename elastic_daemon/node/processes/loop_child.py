"""A child that is a fork with an event loop, which sends heartbeats through shared memory."""

import asyncio
import mmap
import os
import signal
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from elastic_daemon.node.processes.event_loop_liveness import HANG_POLL_INTERVAL_S
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS, ForkedProcess, fork
from watchdog.system.child import Child, Exited, Hung, RestartPolicy


class LoopChild(Child[ForkedProcess]):
    """Each process awaits `main()` in the event loop that `run` creates. Control signals are left to its parent."""

    def __init__(
        self,
        title: str,
        main: Callable[[], Awaitable[None]],
        policy: RestartPolicy,
        run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run,
    ) -> None:
        self._heartbeat_flag = mmap.mmap(-1, 1)  # set by the process, cleared by `check`
        self._main, self._run_loop = main, run
        super().__init__(partial(fork, title, self._run), policy)

    def check(self) -> Hung | Exited | None:
        if self._heartbeat_flag[0]:
            self._heartbeat_flag[0] = 0
            self.heartbeat()
        return super().check()

    def _run(self) -> None:
        os.setpgid(0, 0)
        signal.set_wakeup_fd(-1)
        for signum in CONTROL_SIGNALS:
            signal.signal(signum, signal.SIG_IGN)
        self._run_loop(self._send_heartbeats())

    async def _send_heartbeats(self) -> None:
        task = asyncio.ensure_future(self._main())
        while not task.done():
            self._heartbeat_flag[0] = 1
            await asyncio.wait([task], timeout=HANG_POLL_INTERVAL_S)
        task.result()
