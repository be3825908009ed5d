"""The state and error that are reported for the watchdog, with fake processes and simulated time."""

import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_daemon.node.watchdog import process as module
from elastic_daemon.node.watchdog.process import (
    ERROR_DEBOUNCE_S,
    POLL_INTERVAL_S,
    WATCHDOG_POLICY,
    DebouncedError,
    WatchdogProcess,
    WatchdogState,
)
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from tests.support.fake_process import FakeSystem
from watchdog.system.child import Child


class World(FakeSystem):
    def __init__(self) -> None:
        super().__init__()
        self.watchdog = WatchdogProcess(WatchdogMode.SPAWN, Path("/nonexistent"), (), EventLog())
        self.watchdog._child = Child(self.spawn, WATCHDOG_POLICY, clock=self.clock)

    async def run(self, seconds: float, beating: bool = False) -> WatchdogState:
        for _ in range(round(seconds / POLL_INTERVAL_S)):
            self.now += POLL_INTERVAL_S
            await self.watchdog._poll_child(beating)
        return self.watchdog.state

    async def crash(self) -> float:
        """Let the process exit, and return the time from noticing that to the next start."""
        count, self.processes[-1].returncode = len(self.processes), 3
        await self.run(POLL_INTERVAL_S)
        noticed_at = self.now
        while len(self.processes) == count:
            await self.run(POLL_INTERVAL_S)
        return self.now - noticed_at


@pytest.fixture
async def world() -> World:
    world = World()
    assert await world.run(1) is WatchdogState.STARTING
    assert await world.run(1, beating=True) is WatchdogState.ALIVE
    return world


async def test_exited_watchdog_is_down_until_the_next_heartbeat(world: World) -> None:
    await world.crash()
    assert await world.run(1) is WatchdogState.DOWN
    assert "status 3" in (world.watchdog.error or "")
    assert (await world.run(1, beating=True), world.watchdog.error) == (WatchdogState.ALIVE, None)


async def test_hang_remains_the_reason_after_the_kill(world: World) -> None:
    assert await world.run(WATCHDOG_POLICY.hang_timeout_s) is WatchdogState.DOWN
    assert world.processes[0].signals == [signal.SIGKILL]
    assert await world.run(1, beating=True) is WatchdogState.DOWN
    await world.crash()
    assert "3 s" in (world.watchdog.error or "")


async def test_more_than_five_exits_are_a_crash_loop_until_a_heartbeat(world: World) -> None:
    assert [await world.crash() for _ in range(5)] == [0.5, 1.0, 2.0, 4.0, 8.0]
    assert world.watchdog.state is WatchdogState.DOWN
    for _ in range(10):  # longer than the window
        assert (await world.crash(), world.watchdog.state) == (30.0, WatchdogState.CRASH_LOOP)
    assert (await world.run(1, beating=True), world.watchdog.error) == (WatchdogState.ALIVE, None)


def test_external_watchdog_is_down_while_it_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    system, watchdog = FakeSystem(), WatchdogProcess(WatchdogMode.EXTERNAL, Path("/nonexistent"), (), EventLog())
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=system.clock))

    def run(seconds: int, beating: bool = False) -> WatchdogState:
        for _ in range(seconds):
            system.now += 1
            watchdog._poll_external(beating)
        return watchdog.state

    assert (run(29), run(2)) == (WatchdogState.STARTING, WatchdogState.DOWN)
    assert "elastic-watchdog run" in (watchdog.error or "")
    assert (run(1, beating=True), watchdog.error) == (WatchdogState.ALIVE, None)
    assert (run(2), run(60)) == (WatchdogState.ALIVE, WatchdogState.DOWN)
    assert "3 s" in (watchdog.error or "")


def test_driver_error_is_reported_once_it_persists() -> None:
    error = DebouncedError()
    error.update(100.0, "init does not return")
    error.update(100.0 + ERROR_DEBOUNCE_S - 1, "init does not return")
    assert error.message is None
    error.update(100.0 + ERROR_DEBOUNCE_S, "Driver/library version mismatch")
    assert error.message.endswith("driver: Driver/library version mismatch")
    error.update(200.0, None)
    error.update(201.0, "init does not return")
    assert error.message is None
