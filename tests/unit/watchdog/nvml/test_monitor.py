"""NvmlMonitor with fake children: deadlines, isolation, stuck children and event coverage."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.watchdog.nvml.fake_children import GPUS, World
from watchdog.nvml import monitor
from watchdog.nvml.enumeration import REINIT_DELAY_RANGE_S
from watchdog.nvml.monitor import NvmlPolicy

A, B, C = GPUS
POLICY = NvmlPolicy()


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return start_world(monkeypatch)


def start_world(monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a world in which all GPUs are polled and registered for events."""
    world = World()
    monkeypatch.setattr(monitor, "ChildHandle", world.start)
    world.run(2.0)
    assert world.monitor.pids.keys() == {"poll", "events"}
    assert world.monitor.listening == set(GPUS)
    return world


def test_killed_child_is_replaced(world: World) -> None:
    world.hung.add(A)
    world.run(2.0)
    assert world.monitor.stuck_pids == {}
    assert world.conditions == {(A, "driver_wedged"): True}
    assert A in [child.only for child in world.started]
    assert all(world.now - world.last_read_at[gpu] < 0.5 for gpu in (B, C)), "the other GPUs are still polled"
    world.heal()
    world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s)
    assert world.conditions[A, "driver_wedged"] is False
    assert not world.monitor.isolated
    assert world.monitor.listening == set(GPUS)


@pytest.mark.parametrize("role", ["poll", "events"])
def test_crashing_children_are_a_driver_error_until_one_initializes(world: World, role: str) -> None:
    for _ in range(100):
        for child in [child for child in world.alive if child.role == role]:
            child._exit(-11)
        world.step()
        assert world.monitor.driver_error.endswith("status -11")
    world.run(POLICY.restart_backoff_s[1])
    assert world.monitor.driver_error is None
    assert not world.conditions


def test_no_new_child_for_gpu_with_stuck_child(world: World) -> None:
    first = world.monitor.pids["poll"]
    world.stuck.add(A)
    world.run(3.0)
    assert world.monitor.stuck_pids == {A: (first,)}
    assert world.details[-1]["stuck_in_kernel"]
    before = len(world.started)
    world.run(300.0)
    assert world.monitor.stuck_pids == {A: (first,)}
    assert len(world.started) == before, "stuck children would pile up"
    assert A not in {gpu for _, gpu in world.calls}
    assert all(world.now - world.last_read_at[gpu] < 0.5 for gpu in (B, C))
    world.heal()
    world.run(2.0)
    assert world.monitor.stuck_pids == {}
    assert world.conditions[A, "driver_wedged"] is False, "a new child got a response"


def test_poller_and_listener_stuck_on_one_gpu_are_both_counted(world: World) -> None:
    pids = world.monitor.pids
    world.stuck.add(A)
    next(child for child in world.alive if child.role == "events").reinitialize()
    world.run(3.0)
    assert {gpu: sorted(stuck) for gpu, stuck in world.monitor.stuck_pids.items()} == {A: sorted(pids.values())}
    assert len(world.blocked_children(A)) == 2
    world.run(60.0)
    assert len(world.blocked_children(A)) == 2
    assert world.monitor.listening == {B, C}


def test_listener_gets_skip_list_immediately(world: World) -> None:
    """The listener reinitializes by itself when any GPU is lost, and must not get stuck too."""
    listener = next(child for child in world.alive if child.role == "events")
    world.stuck.add(A)
    while not world.blocked_children(A):
        world.step()
    assert [*listener.commands] == [f"avoid {A}"]
    listener.reinitialize()
    world.run(3.0)
    assert [child.role for child in world.blocked_children(A)] == ["poll"]
    assert world.monitor.listening == {B, C}


@pytest.mark.parametrize("hangs", [False, True])
def test_isolated_gpu_keeps_its_events_until_detached(world: World, hangs: bool) -> None:
    listener = world.monitor.listener.child
    world.reading_time_s[A] = 0.4
    world.hung.update([A] if hangs else [])
    for _ in range(50):
        world.step()
        assert [child for child in world.alive if A in child.listening] == [listener]
        assert not any(child is listener for child, _ in world.calls), "reinitializing would lose events"
    assert world.monitor.isolated == {A}
    world.monitor.set_detached({A}, world.now)
    world.run(1.0)
    assert world.monitor.listening == listener.gpus == {B, C}


def test_new_gpu_is_registered_while_another_is_isolated(world: World) -> None:
    world.gone.add(C)
    for child in world.alive:
        child.reinitialize()
    world.reading_time_s[A] = 0.4
    world.run(1.0)
    assert world.monitor.listening == {A, B}
    world.gone.clear()
    world.monitor.poller.child.reinitialize()
    world.run(1.0)
    assert world.monitor.listening == {A, B, C}
    assert [child.only for child in world.alive if A in child.listening] == [A]


def test_stuck_listener_with_hung_gpu_is_replaced(world: World) -> None:
    listener = world.monitor.listener.child
    world.hung.add(A)
    world.run(2.0)
    listener.blocked_call = ("", world.now)
    listener.run = lambda _now: None  # it does not even exit
    world.run(POLICY.init_timeout_s + 2.0)
    assert world.monitor.stuck_pids == {"events": (listener.pid,)}
    assert world.monitor.listening == {B, C}


def stick_listener_in_a_stall(world: World) -> None:
    """Stall the whole driver, which isolates the first GPU. Then recover, but leave the listener stuck."""
    listener = world.monitor.listener.child
    world.hung.update(GPUS)
    listener.blocked_call = ("", world.now)
    listener.run = lambda _now: None
    world.run(POLICY.init_timeout_s + 2.0)
    world.heal()
    world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s)


def test_stuck_listener_blames_no_gpu(world: World) -> None:
    stick_listener_in_a_stall(world)
    assert not world.active_gpus("driver_wedged")
    assert (world.monitor.isolated, world.monitor.listening) == (set(), set(GPUS))


def test_number_of_stuck_listeners_is_bounded(world: World) -> None:
    world.monitor.policy = NvmlPolicy(max_isolated=3)
    for _ in range(4):
        stick_listener_in_a_stall(world)
    assert len(world.monitor.stuck_pids["events"]) == 4
    assert world.monitor.listener.child is None


def test_new_slow_gpu_is_registered(world: World) -> None:
    """Its first reading isolates it before it appears in any list."""
    world.gone.add(C)
    for child in world.alive:
        child.reinitialize()
    world.run(1.0)
    world.gone.clear()
    world.reading_time_s[C] = 0.4
    world.run(1.0)
    assert world.monitor.isolated == {C}
    assert [world.xid(gpu) for gpu in GPUS] == [1, 1, 1]


def test_xid_counts_once_when_listener_follows_older_command(world: World) -> None:
    """The GPU is isolated again, and its own child listens, before the listener has reinitialized to take it back."""
    listener = world.monitor.listener.child
    world.reading_time_s[A] = 0.4
    world.run(1.0)
    listener.reinitialize()
    world.run(1.0)
    run, listener.run = listener.run, lambda _now: None
    world.reading_time_s.clear()
    world.run(POLICY.settle_s + 1.0)
    assert not world.monitor.isolated
    world.reading_time_s[A] = 0.4
    world.run(1.0)
    listener.run = run
    world.run(1.0)
    assert world.xid(A) == 1


def test_no_own_child_while_poller_is_still_in_a_call_on_the_gpu(world: World) -> None:
    """The listener timed out on the GPU. The poller has the new skip list, but hangs in its last call."""
    world.hung.add(B)
    world.step()
    world.hung.add(A)
    next(child for child in world.alive if child.role == "events").reinitialize()
    overlapped = False
    for _ in range(30):
        world.step()
        blocked_on_a = [
            child.only
            for child in world.alive
            if child.kind == "poll" and child.blocked_call and child.blocked_call[0] == A
        ]
        overlapped = overlapped or (None in blocked_on_a and A in world.monitor.isolated)
        assert len(blocked_on_a) <= 1
    assert overlapped, "the scenario did not occur"
    assert world.conditions == {(A, "driver_wedged"): True, (B, "driver_wedged"): True}


def test_gpu_does_not_rejoin_if_its_own_child_gets_stuck(world: World) -> None:
    """The GPU has settled, and its child gets stuck just as it is killed to hand the GPU back to the poller."""
    world.hung.add(A)
    world.run(1.0)
    world.heal()
    world.run(1.0)
    own_child = next(child for child in world.alive if child.only == A)
    while own_child.killed_at is None:
        world.step()
        assert world.now < 200
    own_child.blocked_call = (A, world.now)
    world.stuck.add(A)
    world.run(3.0)
    assert world.monitor.stuck_pids == {A: (own_child.pid,)}
    assert [child.pid for child in world.blocked_children(A)] == [own_child.pid]
    assert world.conditions[A, "driver_wedged"]


def test_hung_init_leaves_one_stuck_child_per_role(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    monkeypatch.setattr(monitor, "ChildHandle", world.start)
    world.stuck.add("")
    world.run(120.0)
    assert sorted(world.monitor.stuck_pids) == ["events", "poll"]
    assert sorted(pid for pids in world.monitor.stuck_pids.values() for pid in pids) == [1, 2]
    assert len(world.started) == 2
    world.heal()
    world.run(2 * POLICY.restart_backoff_s[1])
    assert world.monitor.listening == set(GPUS)


def test_starved_child_counts_as_stuck_later(world: World) -> None:
    poller = next(child for child in world.alive if child.role == "poll")
    world.stuck.add(A)
    while poller.killed_at is None:
        world.step()
    poller.starved = True
    world.run(POLICY.starved_timeout_s - 0.5)
    assert world.monitor.stuck_pids == {}
    world.run(1.0)
    assert world.monitor.stuck_pids == {A: (poller.pid,)}


def test_close_abandons_stuck_children(world: World) -> None:
    world.stuck.add(A)
    world.run(3.0)
    world.monitor.close()
    assert not world.alive
    assert world.monitor.stuck_pids == {}


def test_driver_wide_stall_blames_no_gpu(world: World) -> None:
    """All GPUs wait for one lock, so the GPU that is queried first is not the cause."""
    world.hung.update(GPUS)
    world.run(2.0)
    assert not world.active_gpus("driver_wedged")
    assert world.active_gpus("driver_stalled")
    assert world.monitor.driver_error is not None
    world.heal()
    world.run(POLICY.settle_s + POLICY.restart_backoff_s[1])
    assert not any(world.conditions.values())
    assert world.monitor.driver_error is None
    assert (world.ever_absent, world.monitor.isolated, world.monitor.listening) == (set(), set(), set(GPUS))


@pytest.mark.parametrize("seconds", [0.5, 1.0, 1.5, 2.0, 2.5, 3.5, 5.0, 20.0])
def test_gpu_that_stays_hung_after_a_stall_is_wedged(world: World, seconds: float) -> None:
    world.hung.update(GPUS)
    world.run(seconds)
    world.hung = {B}
    world.run(2.0)
    assert world.active_gpus("driver_wedged") == {B}


def test_only_gpu_of_a_node_is_stalled_not_wedged(world: World) -> None:
    """NVML alone cannot distinguish the GPU from the driver. Only the rank's heartbeat can."""
    world.gone.update({B, C})
    world.monitor.poll_now()
    world.hung.add(A)
    world.run(10.0)
    assert not world.active_gpus("driver_wedged")
    assert world.active_gpus("driver_stalled") == {A}


@pytest.mark.parametrize("gap_s", [0.0, 0.1, 0.3, 1.0, 3.0])
def test_rejoining_gpus_are_never_reported_absent(world: World, gap_s: float) -> None:
    """They rejoin one by one, so the poller responds to outdated skip lists."""
    for gpu in GPUS:
        world.reading_time_s[gpu] = 0.4
        world.run(gap_s)
    world.run(2.0)
    assert world.monitor.isolated == set(GPUS)
    world.reading_time_s.clear()
    for _ in range(200):
        world.step()
        assert world.monitor.present == set(GPUS)
    assert (world.ever_absent, world.monitor.isolated) == (set(), set())
    assert all(world.now - world.last_read_at[gpu] < 0.5 for gpu in GPUS)


def test_bound_gpu_is_absent_only_after_poller_looked_for_it(world: World) -> None:
    world.monitor.set_bound_gpus({"GPU-new": None})
    assert not world.monitor.absent, "the current list predates the binding"
    world.run(0.5)
    assert world.monitor.absent == {"GPU-new"}


def test_isolated_gpu_that_disappears_is_absent(world: World) -> None:
    world.reading_time_s[A] = 0.4
    world.run(1.0)
    assert world.monitor.isolated == {A}
    world.gone.add(A)
    next(child for child in world.alive if child.only == A).reinitialize()
    world.run(0.5)
    assert world.monitor.absent == {A}


def test_detached_gpu_is_opened_only_for_periodic_checks(world: World) -> None:
    world.monitor.set_detached({A}, world.now)
    world.run(1.0)
    steps_open = 0
    started = len(world.started)
    for _ in range(600):
        world.step()
        steps_open += any(called_gpu == A for _, called_gpu in world.calls)
    checks = [child for child in world.started[started:] if child.only == A]
    assert all(child.once for child in checks)
    assert 2 <= len(checks) == steps_open <= 4
    assert world.monitor.present == set(GPUS)
    assert (world.monitor.detached, world.monitor.isolated) == ({A}, set())
    world.monitor.set_detached(set(), world.now)
    world.run(1.0)
    assert world.monitor.listening == set(GPUS)
    assert world.now - world.last_read_at[A] < 0.5


@pytest.mark.long
@settings(max_examples=40, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["hangs", "sticks", "heals", "events", "all heal"]),
            st.sampled_from(GPUS),
            st.floats(0.1, 15.0),
        ),
        max_size=12,
    )
)
def test_no_child_calls_a_gpu_with_a_stuck_child(steps: list[tuple[str, str, float]]) -> None:
    """For any sequence of faults, a GPU blocks at most one child per role, and all of them are counted."""
    with pytest.MonkeyPatch.context() as patch:
        world = start_world(patch)
        for action, gpu, seconds in steps:
            if action == "hangs":
                world.hung.add(gpu)
            elif action == "sticks":
                world.stuck.add(gpu)
            elif action == "heals":
                world.hung.discard(gpu)
                world.stuck.discard(gpu)
            elif action == "all heal":
                world.heal()
            else:
                for child in world.alive:
                    if child.role == "events":
                        child.reinitialize()
            for _ in range(round(seconds / 0.1)):
                blocked = {gpu: world.blocked_children(gpu) for gpu in GPUS}
                world.step()
                for child, called_gpu in world.calls:
                    assert called_gpu not in GPUS or not set(blocked[called_gpu]) & world.alive - {child}
                for uuid in GPUS:
                    kinds = Counter(child.kind for child in world.blocked_children(uuid))
                    assert all(count == 1 for count in kinds.values()), kinds
                    old = [
                        child.pid for child in world.blocked_children(uuid) if world.now - (child.killed_at or 0) > 0.6
                    ]
                    assert set(old) <= set(world.monitor.stuck_pids.get(uuid, ()))
        world.heal()
        world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s + 5.0)
        assert (world.monitor.stuck_pids, world.monitor.isolated) == ({}, set())
        assert world.monitor.listening == set(GPUS)
        assert all(world.now - world.last_read_at[gpu] < 0.5 for gpu in GPUS)


def test_failed_event_wait_is_a_driver_error_until_one_completes(world: World, monkeypatch) -> None:
    listener = world.monitor.listener.child
    with monkeypatch.context() as failing:
        failing.setattr(listener, "current_call", lambda _now: None)  # it completes no cycle
        for _ in range(5):
            world.monitor._on_message(listener, {"t": "broken", "error": "Unknown Error"})
            listener.reinitialize()
            world.run(1.0)
            assert world.monitor.driver_error.endswith("Unknown Error")
    world.step()
    assert world.monitor.driver_error is None


def test_registration_is_retried_only_for_a_readable_gpu(world: World) -> None:
    listener = world.monitor.listener.child
    world.failing.add(A)
    listener.reinitialize()
    while world.now < listener.started_at + 3 * REINIT_DELAY_RANGE_S[1]:
        world.step()
        assert world.monitor.listening == {B, C}
        assert not listener.commands, "the other GPUs would lose events"
    world.failing.clear()
    world.run(1.0)
    assert world.monitor.listening == set(GPUS)


def test_gpu_stays_isolated_while_its_first_reading_progresses(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.reading_time_s[A] = 2 * POLICY.settle_s
    while A not in world.monitor.pids:
        world.step()
    (own_child,) = (child for child in world.alive if child.only == A)
    monkeypatch.setattr(own_child, "run", lambda _now: None)
    monkeypatch.setattr(own_child, "last_response", lambda: (A, world.now))
    world.run(world.reading_time_s[A])
    assert own_child.killed_at is None
    assert world.active_gpus("driver_slow") == {A}
