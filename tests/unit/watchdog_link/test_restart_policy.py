"""When the watchdog is started, killed and given up, and what is said meanwhile."""

from __future__ import annotations

from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.watchdog_link.process import (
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

LOOK_S = 0.25


class World:
    """Looks every quarter of a second."""

    def __init__(self, mode: WatchdogMode = WatchdogMode.SPAWN) -> None:
        self.now = 100.0
        self.sign: int | None = None
        self.upkeep = RestartPolicy(mode, self.now)

    def look(self, seconds: float, moving: bool = False) -> list[ProcessAction]:
        deeds = []
        for _ in range(round(seconds / LOOK_S)):
            self.now += LOOK_S
            if moving:
                self.sign = (self.sign or 0) + 1
            if (deed := self.upkeep.next_action(self.now, self.sign)) is not None:
                deeds.append(deed)
        return deeds

    def alive(self) -> World:
        assert self.look(1) == [ProcessAction.START]
        assert self.look(1, moving=True) == []
        assert (self.upkeep.state, self.upkeep.error) == (WatchdogState.ALIVE, None)
        return self


def test_one_that_dies_is_started_again_and_said_to_be_gone_until_it_lives() -> None:
    world = World().alive()
    world.upkeep.on_exit(world.now, "was killed by SIGKILL")
    assert world.upkeep.state is WatchdogState.DOWN
    assert "was killed by SIGKILL" in (world.upkeep.error or "")
    assert world.look(1) == [ProcessAction.START]
    assert world.upkeep.error is not None, "what the dead one has left is no sign of life"
    assert world.look(1, moving=True) == []
    assert (world.upkeep.state, world.upkeep.error) == (WatchdogState.ALIVE, None)


def test_one_that_hangs_is_killed_once_and_then_started_again() -> None:
    world = World().alive()
    assert world.look(HEARTBEAT_TIMEOUT_S - LOOK_S) == []
    assert world.upkeep.error is None
    assert world.look(5) == [ProcessAction.KILL]
    assert "has not moved for 3 s" in (world.upkeep.error or "")
    world.upkeep.on_exit(world.now, "was killed by SIGKILL")
    assert "has not moved for 3 s" in (world.upkeep.error or "")
    assert world.look(1) == [ProcessAction.START]
    world.look(1, moving=True)
    assert world.upkeep.error is None


def test_a_last_sign_of_one_that_was_killed_does_not_count() -> None:
    world = World().alive()
    assert world.look(HEARTBEAT_TIMEOUT_S + 1) == [ProcessAction.KILL]
    world.look(0.5, moving=True)
    assert world.upkeep.state is WatchdogState.DOWN


def test_a_start_may_take_longer() -> None:
    world = World()
    assert world.look(START_TIMEOUT_S) == [ProcessAction.START]
    assert world.upkeep.state is WatchdogState.STARTING
    assert world.look(5) == [ProcessAction.KILL]


def test_a_supervisor_that_stood_still_accuses_nobody() -> None:
    world = World().alive()
    world.now += 60
    assert world.upkeep.next_action(world.now, world.sign) is None
    assert world.look(HEARTBEAT_TIMEOUT_S - MAX_POLL_GAP_S - 2 * LOOK_S) == []


def test_pauses_grow_and_it_is_given_up_at_last() -> None:
    world = World()
    assert world.look(LOOK_S) == [ProcessAction.START]
    pauses = []
    for _ in range(CRASH_LOOP_EXITS):
        world.upkeep.on_exit(died := world.now, "ended with exit status 3")
        while not world.look(LOOK_S):
            pass
        pauses.append(world.now - died)
    assert pauses == [0.5, 1.0, 2.0, 4.0, 8.0]
    world.upkeep.on_exit(world.now, "ended with exit status 3")
    assert world.upkeep.state is WatchdogState.CRASH_LOOP
    assert "ends again and again" in (world.upkeep.error or "")
    assert world.look(CRASH_LOOP_RETRY_S - LOOK_S, moving=True) == []
    assert world.upkeep.state is WatchdogState.CRASH_LOOP


def test_one_that_was_given_up_is_tried_until_it_lives() -> None:
    world = World()
    for _ in range(CRASH_LOOP_EXITS + 1):
        while not world.look(LOOK_S):
            pass
        world.upkeep.on_exit(world.now, "ended with exit status 1")
    for _ in range(2 * CRASH_LOOP_EXITS):  # its first ends are long ago by then
        assert world.look(CRASH_LOOP_RETRY_S) == [ProcessAction.START]
        assert world.look(START_TIMEOUT_S) == [ProcessAction.KILL]
        assert world.upkeep.state is WatchdogState.CRASH_LOOP
        world.upkeep.on_exit(world.now, "was killed by SIGKILL")
        assert world.upkeep.state is WatchdogState.CRASH_LOOP
    assert world.look(CRASH_LOOP_RETRY_S) == [ProcessAction.START]
    world.look(1, moving=True)
    assert (world.upkeep.state, world.upkeep.error) == (WatchdogState.ALIVE, None)


def test_rare_ends_never_add_up() -> None:
    world = World()
    for _ in range(3 * CRASH_LOOP_EXITS):
        assert ProcessAction.START in world.look(1)
        world.look(CRASH_LOOP_WINDOW_S, moving=True)
        world.upkeep.on_exit(world.now, "was killed by SIGKILL")
    assert world.upkeep.state is WatchdogState.DOWN


def test_external_is_neither_started_nor_killed() -> None:
    world = World(WatchdogMode.EXTERNAL)
    assert world.look(START_TIMEOUT_S + 1) == []
    assert "elastic-watchdog run" in (world.upkeep.error or "")
    assert world.look(1, moving=True) == []
    assert world.upkeep.error is None
    assert world.look(HEARTBEAT_TIMEOUT_S + 1) == []
    assert world.upkeep.state is WatchdogState.DOWN
    assert world.look(1, moving=True) == []
    assert world.upkeep.state is WatchdogState.ALIVE


def test_off_is_off() -> None:
    world = World(WatchdogMode.OFF)
    assert world.look(100) == []
    assert (world.upkeep.state, world.upkeep.error) == (WatchdogState.OFF, None)


def test_a_driver_that_says_nothing_is_trouble_once_it_lasts() -> None:
    sight = DebouncedError()
    sight.update(100.0, "init does not return")
    sight.update(100.0 + ERROR_DEBOUNCE_S - 1, "init does not return")
    assert sight.message is None
    sight.update(100.0 + ERROR_DEBOUNCE_S, "Driver/library version mismatch")
    assert sight.message == "the watchdog cannot use the driver: Driver/library version mismatch"
    sight.update(200.0, None)
    sight.update(201.0, "init does not return")
    assert sight.message is None
