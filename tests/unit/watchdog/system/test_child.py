"""When a `Child` starts, kills and restarts its process, in simulated time."""

import signal
from dataclasses import replace

import pytest

from tests.support.fake_process import FakeSystem
from watchdog.system.child import MAX_POLL_GAP_S, Child, ChildEvent, Exited, Hung, NotStarted, RestartPolicy, Started

STEP_S = 0.25
POLICY = RestartPolicy(backoff_s=(1.0, 2.0, 4.0))
WATCHED = replace(POLICY, hang_timeout_s=3.0)


class World(FakeSystem):
    """A child whose first process has started."""

    def __init__(self, policy: RestartPolicy) -> None:
        super().__init__()
        self.child = Child(self.spawn, policy, clock=self.clock)
        assert self.child.poll() == Started(1)

    def run(self, seconds: float, beating: bool = False) -> list[ChildEvent]:
        events = []
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            if beating:
                self.child.heartbeat()
            events.append(self.child.poll())
        return list(filter(None, events))

    def exit(self) -> None:
        self.processes[-1].returncode = 3
        assert self.child.poll() == Exited(3)

    def crash(self) -> float:
        """Let the process exit, and return the time until the next start."""
        self.exit()
        exited_at = self.now
        while not self.child.poll():
            self.now += self.child.next_poll_s
        return self.now - exited_at


@pytest.mark.parametrize(("gives_up", "later"), [(False, 4.0), (True, None)])
def test_policy_repeats_its_last_delay_or_gives_up(gives_up: bool, later: float | None) -> None:
    policy = replace(POLICY, gives_up=gives_up)
    assert [policy.restart_delay(failures) for failures in range(6)] == [0.0, 1.0, 2.0, 4.0, later, later]


def test_backoff_grows_until_it_is_reset() -> None:
    world = World(POLICY)
    assert [world.crash() for _ in range(4)] == [1.0, 2.0, 4.0, 4.0]
    world.exit()
    world.child.reset_backoff()
    assert world.child.poll() == Started(6)
    assert world.crash() == 1.0


def test_nothing_starts_after_giving_up() -> None:
    world = World(RestartPolicy(backoff_s=(1.0,), gives_up=True))
    world.crash()
    world.exit()
    assert (world.run(60), world.child.restart_delay_s, world.child.pid) == ([], None, 0)


@pytest.mark.parametrize(
    ("policy", "beating", "delay_s"),
    [(POLICY, False, 1.0), (WATCHED, True, 1.0), (replace(WATCHED, start_timeout_s=60), False, 2.0)],
    ids=["sends no heartbeats", "responsive", "never responsive"],
)
def test_old_failures_are_forgotten_if_a_later_process_works(policy, beating, delay_s) -> None:
    world = World(replace(policy, window_s=10))
    world.crash()
    assert world.run(11, beating) == []
    assert world.crash() == delay_s


def test_shortage_is_retried_without_counting_as_a_failure() -> None:
    world = World(RestartPolicy(backoff_s=(0.0,), gives_up=True, spawn_retry_s=2.0))
    world.spawn_error = error = BlockingIOError()
    world.exit()
    assert world.run(6) == [NotStarted(error, False), NotStarted(error, True), NotStarted(error, True)]
    world.spawn_error = None
    assert world.run(2) == [Started(2)]


def test_hung_process_is_killed_once_and_replaced_after_its_exit() -> None:
    world = World(WATCHED)
    assert (world.run(10, beating=True), world.child.is_responsive) == ([], True)
    assert (world.run(3 - STEP_S), world.run(STEP_S)) == ([], [Hung(3.0)])
    assert (world.run(10, beating=True), world.child.is_responsive) == ([], False)
    assert (world.processes[0].signals, world.crash()) == ([signal.SIGKILL], 1.0)


def test_hung_process_gets_time_to_dump_its_stacks() -> None:
    world = World(replace(WATCHED, dump_signal=signal.SIGUSR1, dump_grace_s=0.5))
    assert (world.run(3), world.child.next_poll_s) == ([Hung(3.0)], 0.5)
    world.run(STEP_S, beating=True)
    assert world.processes[0].signals == [signal.SIGUSR1]
    world.run(5)
    assert world.processes[0].signals == [signal.SIGUSR1, signal.SIGKILL]


def test_abandoned_process_is_replaced_without_its_exit() -> None:
    assert World(replace(WATCHED, abandons_hung=True)).run(4) == [Hung(3.0), Started(2)]


def test_first_heartbeat_has_its_own_timeout() -> None:
    world = World(replace(WATCHED, start_timeout_s=30))
    assert (world.run(29), world.run(1)) == ([], [Hung(30)])


def test_stalled_owner_does_not_blame_the_process() -> None:
    world = World(WATCHED)
    world.now += 60
    assert (world.run(STEP_S), world.child.silent_s) == ([], MAX_POLL_GAP_S)


def test_stopped_child_is_reaped_but_not_reported_or_restarted() -> None:
    world = World(WATCHED)
    world.child.stop(signal.SIGTERM)
    assert (world.run(10), world.processes[0].signals) == ([], [signal.SIGTERM])
    world.processes[0].returncode = 0
    assert (world.run(10), world.child.pid) == ([], 0)
