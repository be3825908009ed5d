"""When the watchdog is started, killed and restarted, and the state and error that are reported meanwhile."""

from __future__ import annotations

from elastic_daemon.node.watchdog.process import (
    CRASH_LOOP_EXITS,
    CRASH_LOOP_RETRY_S,
    CRASH_LOOP_WINDOW_S,
    ERROR_DEBOUNCE_S,
    HEARTBEAT_TIMEOUT_S,
    MAX_POLL_GAP_S,
    START_TIMEOUT_S,
    DebouncedError,
    ProcessAction,
    RestartPolicy,
    WatchdogState,
)
from elastic_daemon.settings.schema import WatchdogMode

POLL_S = 0.25


class World:
    """A restart policy that is polled every 0.25 s of simulated time."""

    def __init__(self, mode: WatchdogMode = WatchdogMode.SPAWN) -> None:
        self.now = 100.0
        self.stamp: int | None = None
        self.policy = RestartPolicy(mode, self.now)

    def poll(self, seconds: float, beating: bool = False) -> list[ProcessAction]:
        actions = []
        for _ in range(round(seconds / POLL_S)):
            self.now += POLL_S
            if beating:
                self.stamp = (self.stamp or 0) + 1
            if (action := self.policy.next_action(self.now, self.stamp)) is not None:
                actions.append(action)
        return actions

    def alive(self) -> World:
        assert self.poll(1) == [ProcessAction.START]
        assert self.poll(1, beating=True) == []
        assert (self.policy.state, self.policy.error) == (WatchdogState.ALIVE, None)
        return self


def test_exited_watchdog_is_restarted_and_down_until_its_first_heartbeat() -> None:
    world = World().alive()
    world.policy.on_exit(world.now, "was killed by SIGKILL")
    assert world.policy.state is WatchdogState.DOWN
    assert "was killed by SIGKILL" in (world.policy.error or "")
    assert world.poll(1) == [ProcessAction.START]
    assert world.policy.error is not None, "the old status file is not a heartbeat"
    assert world.poll(1, beating=True) == []
    assert (world.policy.state, world.policy.error) == (WatchdogState.ALIVE, None)


def test_hung_watchdog_is_killed_once_and_restarted() -> None:
    world = World().alive()
    assert world.poll(HEARTBEAT_TIMEOUT_S - POLL_S) == []
    assert world.policy.error is None
    assert world.poll(5) == [ProcessAction.KILL]
    assert "3 s" in (world.policy.error or "")
    world.policy.on_exit(world.now, "was killed by SIGKILL")
    assert "3 s" in (world.policy.error or "")
    assert world.poll(1) == [ProcessAction.START]
    world.poll(1, beating=True)
    assert world.policy.error is None


def test_heartbeat_after_kill_is_ignored() -> None:
    world = World().alive()
    assert world.poll(HEARTBEAT_TIMEOUT_S + 1) == [ProcessAction.KILL]
    world.poll(0.5, beating=True)
    assert world.policy.state is WatchdogState.DOWN


def test_first_heartbeat_has_a_longer_timeout() -> None:
    world = World()
    assert world.poll(START_TIMEOUT_S) == [ProcessAction.START]
    assert world.policy.state is WatchdogState.STARTING
    assert world.poll(5) == [ProcessAction.KILL]


def test_stalled_supervisor_does_not_kill_the_watchdog() -> None:
    world = World().alive()
    world.now += 60
    assert world.policy.next_action(world.now, world.stamp) is None
    assert world.poll(HEARTBEAT_TIMEOUT_S - MAX_POLL_GAP_S - 2 * POLL_S) == []


def test_backoff_grows_until_crash_loop() -> None:
    world = World()
    assert world.poll(POLL_S) == [ProcessAction.START]
    delays = []
    for _ in range(CRASH_LOOP_EXITS):
        world.policy.on_exit(exited_at := world.now, "exited with status 3")
        while not world.poll(POLL_S):
            pass
        delays.append(world.now - exited_at)
    assert delays == [0.5, 1.0, 2.0, 4.0, 8.0]
    world.policy.on_exit(world.now, "exited with status 3")
    assert world.policy.state is WatchdogState.CRASH_LOOP
    assert f"{CRASH_LOOP_RETRY_S:g} s" in (world.policy.error or "")
    assert world.poll(CRASH_LOOP_RETRY_S - POLL_S, beating=True) == []
    assert world.policy.state is WatchdogState.CRASH_LOOP


def test_crash_loop_is_retried_until_a_heartbeat() -> None:
    world = World()
    for _ in range(CRASH_LOOP_EXITS + 1):
        while not world.poll(POLL_S):
            pass
        world.policy.on_exit(world.now, "exited with status 1")
    for _ in range(2 * CRASH_LOOP_EXITS):  # until the first exits have left the window
        assert world.poll(CRASH_LOOP_RETRY_S) == [ProcessAction.START]
        assert world.poll(START_TIMEOUT_S) == [ProcessAction.KILL]
        assert world.policy.state is WatchdogState.CRASH_LOOP
        world.policy.on_exit(world.now, "was killed by SIGKILL")
        assert world.policy.state is WatchdogState.CRASH_LOOP
    assert world.poll(CRASH_LOOP_RETRY_S) == [ProcessAction.START]
    world.poll(1, beating=True)
    assert (world.policy.state, world.policy.error) == (WatchdogState.ALIVE, None)


def test_rare_exits_are_no_crash_loop() -> None:
    world = World()
    for _ in range(3 * CRASH_LOOP_EXITS):
        assert ProcessAction.START in world.poll(1)
        world.poll(CRASH_LOOP_WINDOW_S, beating=True)
        world.policy.on_exit(world.now, "was killed by SIGKILL")
    assert world.policy.state is WatchdogState.DOWN


def test_external_is_neither_started_nor_killed() -> None:
    world = World(WatchdogMode.EXTERNAL)
    assert world.poll(START_TIMEOUT_S + 1) == []
    assert "elastic-watchdog run" in (world.policy.error or "")
    assert world.poll(1, beating=True) == []
    assert world.policy.error is None
    assert world.poll(HEARTBEAT_TIMEOUT_S + 1) == []
    assert world.policy.state is WatchdogState.DOWN
    assert world.poll(1, beating=True) == []
    assert world.policy.state is WatchdogState.ALIVE


def test_mode_off_does_nothing() -> None:
    world = World(WatchdogMode.OFF)
    assert world.poll(100) == []
    assert (world.policy.state, world.policy.error) == (WatchdogState.OFF, None)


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
