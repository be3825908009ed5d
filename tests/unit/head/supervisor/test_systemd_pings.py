"""WATCHDOG=1 must come from the event loop: a process with a blocked loop and running threads sends none.

The end-to-end tests cannot show this, because they stop the whole process.
"""

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, cast

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from tests.unit.head.supervisor.harness import make_supervisors, start_recording
from watchdog.policy.signals import load_signal_table
from watchdog.service import WatchdogService, WatchdogSettings
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

PERIOD_S = 0.4
"""systemd's watchdog period. Four pings are due in each."""
BLOCKED_S = 3 * PERIOD_S
IN_FLIGHT_S = 0.6
"""A ping sent just before the loop blocks may be recorded this much later."""


class FakeSystemd:
    """Records the times of pings, as systemd would, and the ticks of another thread in this process."""

    def __init__(self, path: Path) -> None:
        self.pings: list[float] = []
        self.beats: list[float] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(path))
        self._socket.settimeout(0.05)
        self._closed = threading.Event()
        self._threads = [threading.Thread(target=self._listen), threading.Thread(target=self._beat)]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._closed.set()
        for thread in self._threads:
            thread.join()
        self._socket.close()

    def _listen(self) -> None:
        while not self._closed.is_set():
            with suppress(TimeoutError):
                if "WATCHDOG=1" in self._socket.recv(4096).decode().split("\n"):
                    self.pings.append(time.monotonic())

    def _beat(self) -> None:
        while not self._closed.wait(0.01):
            self.beats.append(time.monotonic())

    async def wait_for_pings(self, pings: int) -> None:
        """Wait for this many more pings."""
        wanted = len(self.pings) + pings
        async with asyncio.timeout(10):
            while len(self.pings) < wanted:
                await asyncio.sleep(0.01)


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeSystemd]:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    monkeypatch.setenv("WATCHDOG_USEC", str(int(PERIOD_S * 1e6)))
    monkeypatch.delenv("WATCHDOG_PID", raising=False)
    fake = FakeSystemd(tmp_path / "notify")
    yield fake
    fake.close()


class Blocker:
    """Called in each loop iteration. Blocks once after `blocks` is set."""

    def __init__(self) -> None:
        self.blocks = False
        self.blocked: tuple[float, float] | None = None

    def __call__(self, *_: Any) -> None:
        if self.blocks and self.blocked is None:
            self.block()

    def block(self) -> None:
        started = time.monotonic()
        time.sleep(BLOCKED_S)
        self.blocked = started, time.monotonic()


@asynccontextmanager
async def supervisor(blocker: Blocker, directory: Path) -> AsyncIterator[None]:
    """Run the control loop of a serving controller whose next deadline is always imminent."""
    with make_supervisors(directory) as supervisors:
        instance = supervisors.make()
        instance.links.systemd._notifier = SystemdNotifier(NotifyConfig.pop_from_env())
        start_recording(instance, lambda event: isinstance(event, p.Tick) and blocker())
        controller = instance.links.loop.controller
        controller.configure_mock(status=Status.OK, reason="", describe=lambda: "serving")
        controller.next_deadline, controller.frontend.is_ready = lambda: time.monotonic() + 0.02, False
        task = asyncio.create_task(instance.links.loop.run(instance._poll, instance._extend_compile_deadlines))
        yield
        instance.links.loop.finish(p.Exit(0, "the test is over"))
        await asyncio.wait_for(task, 5)


@asynccontextmanager
async def watchdog(blocker: Blocker, tmp_path: Path) -> AsyncIterator[None]:
    service = WatchdogService(WatchdogSettings(tmp_path / "run", tmp_path / "state", load_signal_table(None)))
    cast(Any, service._nvml).tick = blocker  # this also keeps it from starting NVML children
    service._nvml.has_gpu_list = True
    task = asyncio.create_task(service._monitor_loop())
    yield
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


def block_in_iteration(blocker: Blocker) -> None:
    blocker.blocks = True


def block_in_callback(blocker: Blocker) -> None:
    """Block in unrelated code on the same event loop."""
    asyncio.get_running_loop().call_soon(blocker.block)


@pytest.mark.long
@pytest.mark.parametrize("program", [supervisor, watchdog])
@pytest.mark.parametrize("block", [block_in_iteration, block_in_callback])
@pytest.mark.slow
async def test_no_ping_while_the_loop_is_blocked_and_other_threads_run(
    program: Callable[..., Any], block: Callable[[Blocker], None], manager: FakeSystemd, tmp_path: Path
) -> None:
    blocker = Blocker()
    async with program(blocker, tmp_path):
        await manager.wait_for_pings(3)
        block(blocker)
        async with asyncio.timeout(10):
            while blocker.blocked is None:
                await asyncio.sleep(0.01)
        await manager.wait_for_pings(3)
    started, ended = blocker.blocked
    assert sum(started < beat < ended for beat in manager.beats) > 10, "other threads kept running"
    assert not [ping for ping in manager.pings if started + IN_FLIGHT_S < ping < ended]
