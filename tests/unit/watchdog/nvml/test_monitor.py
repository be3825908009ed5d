"""The prober and its children: who is killed, counted and kept, and what is not started then."""

from __future__ import annotations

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
    return watched(monkeypatch)


def watched(monkeypatch: pytest.MonkeyPatch) -> World:
    """All GPUs are read, and their events waited for."""
    world = World()
    monkeypatch.setattr(monitor, "ChildHandle", world.start)
    world.run(2.0)
    assert world.prober.pids.keys() == {"poll", "events"}
    assert world.prober.listening == set(GPUS)
    return world


def test_a_child_that_sigkill_ends_leaves_room_for_another(world: World) -> None:
    world.hung_incarnation.add(A)
    world.run(2.0)
    assert world.prober.stuck_pids == {}
    assert world.conditions == {(A, "driver_wedged"): True}
    assert A in [child.only for child in world.started]
    assert all(world.now - world.read[gpu] < 0.5 for gpu in (B, C)), "the others are read"
    world.heal()
    world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s)
    assert world.conditions[A, "driver_wedged"] is False
    assert not world.prober.isolated
    assert world.prober.listening == set(GPUS)


@pytest.mark.parametrize("role", ["poll", "events"])
def test_children_that_crash_are_a_trouble_until_one_has_opened_the_driver(world: World, role: str) -> None:
    for _ in range(100):
        for child in [child for child in world.living if child.role == role]:
            child._end(-11)
        world.step()
        assert world.prober.driver_error == "the process that is to ask it has ended with status -11"
    world.run(POLICY.restart_backoff_s[1])
    assert world.prober.driver_error is None
    assert not world.conditions


def test_one_that_survives_it_is_kept_and_nothing_more_is_started_for_its_gpu(world: World) -> None:
    first = world.prober.pids["poll"]
    world.stuck_pids.add(A)
    world.run(3.0)
    assert world.prober.stuck_pids == {A: (first,)}
    assert world.details[-1]["stuck_in_kernel"]
    before = len(world.started)
    world.run(300.0)
    assert world.prober.stuck_pids == {A: (first,)}
    assert len(world.started) == before, "an hour of this would fill the machine"
    assert A not in {gpu for _, gpu in world.touched}
    assert all(world.now - world.read[gpu] < 0.5 for gpu in (B, C))
    world.heal()
    world.run(2.0)
    assert world.prober.stuck_pids == {}
    assert world.conditions[A, "driver_wedged"] is False, "a new child has got an answer"


def test_readers_and_listeners_that_one_gpu_catches_are_both_counted(world: World) -> None:
    pids = world.prober.pids
    world.stuck_pids.add(A)
    next(child for child in world.living if child.role == "events").open_again()
    world.run(3.0)
    assert {gpu: sorted(stuck) for gpu, stuck in world.prober.stuck_pids.items()} == {A: sorted(pids.values())}
    assert len(world.caught(A)) == 2
    world.run(60.0)
    assert len(world.caught(A)) == 2
    assert world.prober.listening == {B, C}


def test_who_waits_for_events_is_told_at_once_what_to_leave_alone(world: World) -> None:
    """It opens the driver anew by itself when any GPU is lost, and must not be caught too."""
    events = next(child for child in world.living if child.role == "events")
    world.stuck_pids.add(A)
    while not world.caught(A):
        world.step()
    assert [*events.orders] == [f"avoid {A}"]
    events.open_again()
    world.run(3.0)
    assert [child.role for child in world.caught(A)] == ["poll"]
    assert world.prober.listening == {B, C}


@pytest.mark.parametrize("hangs", [False, True])
def test_a_gpu_that_is_kept_apart_is_heard_until_it_is_let_go(world: World, hangs: bool) -> None:
    listener = world.prober.event_waiter.child
    world.last_slow_at[A] = 0.4
    world.hung_incarnation.update([A] if hangs else [])
    for _ in range(50):
        world.step()
        assert [child for child in world.living if A in child.listening] == [listener]
        assert not any(child is listener for child, _ in world.touched), "all are unheard while it opens the driver"
    assert world.prober.isolated == {A}
    world.prober.set_detached({A}, world.now)
    world.run(1.0)
    assert world.prober.listening == listener.gpus == {B, C}


def test_a_gpu_that_comes_while_another_is_kept_apart_is_heard(world: World) -> None:
    world.gone.add(C)
    for child in world.living:
        child.open_again()
    world.last_slow_at[A] = 0.4
    world.run(1.0)
    assert world.prober.listening == {A, B}
    world.gone.clear()
    world.prober.poller.child.open_again()
    world.run(1.0)
    assert world.prober.listening == {A, B, C}
    assert [child.only for child in world.living if A in child.listening] == [A]


def test_a_listener_that_is_stuck_while_it_holds_a_hanging_gpu_is_replaced(world: World) -> None:
    listener = world.prober.event_waiter.child
    world.hung_incarnation.add(A)
    world.run(2.0)
    listener.at = ("", world.now)
    listener.run = lambda _now: None  # not even to end
    world.run(POLICY.init_timeout_s + 2.0)
    assert world.prober.stuck_pids == {"events": (listener.pid,)}
    assert world.prober.listening == {B, C}


def stick_listener_in_a_stall(world: World) -> None:
    """The GPU that was asked first is kept apart. All answer again, and the listener stays where it is."""
    listener = world.prober.event_waiter.child
    world.hung_incarnation.update(GPUS)
    listener.at = ("", world.now)
    listener.run = lambda _now: None
    world.run(POLICY.init_timeout_s + 2.0)
    world.heal()
    world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s)


def test_a_listener_that_stays_stuck_convicts_no_gpu(world: World) -> None:
    stick_listener_in_a_stall(world)
    assert not world.said("driver_wedged")
    assert (world.prober.isolated, world.prober.listening) == (set(), set(GPUS))


def test_stuck_listeners_do_not_fill_the_machine(world: World) -> None:
    world.prober.policy = NvmlPolicy(max_isolated=3)
    for _ in range(4):
        stick_listener_in_a_stall(world)
    assert len(world.prober.stuck_pids["events"]) == 4
    assert world.prober.event_waiter.child is None


def test_a_gpu_that_is_slow_when_it_comes_is_heard(world: World) -> None:
    """It is kept apart by its first reading, before any list has it."""
    world.gone.add(C)
    for child in world.living:
        child.open_again()
    world.run(1.0)
    world.gone.clear()
    world.last_slow_at[C] = 0.4
    world.run(1.0)
    assert world.prober.isolated == {C}
    assert [world.xid(gpu) for gpu in GPUS] == [1, 1, 1]


def test_an_xid_counts_once_if_the_listener_has_answered_an_older_order(world: World) -> None:
    """A GPU is slow again, and heard by its own child, before the listener has opened the driver to take it back."""
    listener = world.prober.event_waiter.child
    world.last_slow_at[A] = 0.4
    world.run(1.0)
    listener.open_again()
    world.run(1.0)
    run, listener.run = listener.run, lambda _now: None
    world.last_slow_at.clear()
    world.run(POLICY.settle_s + 1.0)
    assert not world.prober.isolated
    world.last_slow_at[A] = 0.4
    world.run(1.0)
    listener.run = run
    world.run(1.0)
    assert world.xid(A) == 1


def test_a_gpu_gets_no_child_of_its_own_while_the_one_for_all_is_there(world: World) -> None:
    """A listener was late there. The reader has been told to leave, and hangs in its last call."""
    world.hung_incarnation.add(B)
    world.step()
    world.hung_incarnation.add(A)
    next(child for child in world.living if child.role == "events").open_again()
    both = False
    for _ in range(30):
        world.step()
        there = [child.only for child in world.living if child.kind == "poll" and child.at and child.at[0] == A]
        both = both or (None in there and A in world.prober.isolated)
        assert len(there) <= 1
    assert both, "this has not come to the point"
    assert world.conditions == {(A, "driver_wedged"): True, (B, "driver_wedged"): True}


def test_a_gpu_that_catches_its_own_child_on_the_way_back_is_not_given_back(world: World) -> None:
    """It was slow, and has been well for a while; its child was to make room for the one that reads all."""
    world.hung_incarnation.add(A)
    world.run(1.0)
    world.heal()
    world.run(1.0)
    own = next(child for child in world.living if child.only == A)
    while own.killed_at is None:
        world.step()
        assert world.now < 200
    own.at = (A, world.now)
    world.stuck_pids.add(A)
    world.run(3.0)
    assert world.prober.stuck_pids == {A: (own.pid,)}
    assert [child.pid for child in world.caught(A)] == [own.pid]
    assert world.conditions[A, "driver_wedged"]


def test_a_driver_that_cannot_be_initialised_has_one_child_of_each_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    monkeypatch.setattr(monitor, "ChildHandle", world.start)
    world.stuck_pids.add("")
    world.run(120.0)
    assert sorted(world.prober.stuck_pids) == ["events", "poll"]
    assert sorted(pid for pids in world.prober.stuck_pids.values() for pid in pids) == [1, 2]
    assert len(world.started) == 2
    world.heal()
    world.run(2 * POLICY.restart_backoff_s[1])
    assert world.prober.listening == set(GPUS)


def test_one_without_a_processor_is_not_stuck_so_soon(world: World) -> None:
    reader = next(child for child in world.living if child.role == "poll")
    world.stuck_pids.add(A)
    while reader.killed_at is None:
        world.step()
    reader.waits_for_processor = True
    world.run(POLICY.starved_timeout_s - 0.5)
    assert world.prober.stuck_pids == {}
    world.run(1.0)
    assert world.prober.stuck_pids == {A: (reader.pid,)}


def test_the_end_leaves_those_behind(world: World) -> None:
    world.stuck_pids.add(A)
    world.run(3.0)
    world.prober.close()
    assert not world.living
    assert world.prober.stuck_pids == {}


def test_a_stall_of_the_whole_driver_convicts_no_gpu(world: World) -> None:
    """All wait for one lock. Whoever is asked first is no more to blame than the others."""
    world.hung_incarnation.update(GPUS)
    world.run(2.0)
    assert not world.said("driver_wedged")
    assert world.said("driver_stalled")
    assert world.prober.driver_error == "the driver answers for no GPU"
    world.heal()
    world.run(POLICY.settle_s + POLICY.restart_backoff_s[1])
    assert not any(world.conditions.values())
    assert world.prober.driver_error is None
    assert (world.also_tried, world.prober.isolated, world.prober.listening) == (set(), set(), set(GPUS))


@pytest.mark.parametrize("seconds", [0.5, 1.0, 1.5, 2.0, 2.5, 3.5, 5.0, 20.0])
def test_a_gpu_that_hangs_on_when_the_others_answer_again_is_convicted(world: World, seconds: float) -> None:
    world.hung_incarnation.update(GPUS)
    world.run(seconds)
    world.hung_incarnation = {B}
    world.run(2.0)
    assert world.said("driver_wedged") == {B}


def test_the_only_gpu_of_a_host_is_not_convicted_by_itself(world: World) -> None:
    """Whether it is the driver nobody can tell; the rank on it can."""
    world.gone.update({B, C})
    world.prober.poll_now()
    world.hung_incarnation.add(A)
    world.run(10.0)
    assert not world.said("driver_wedged")
    assert world.said("driver_stalled") == {A}


@pytest.mark.parametrize("apart_s", [0.0, 0.1, 0.3, 1.0, 3.0])
def test_gpus_that_were_slow_and_are_fast_again_are_never_missed(world: World, apart_s: float) -> None:
    """They go back to the others one by one; who reads all answers to orders that are older than the latest."""
    for gpu in GPUS:
        world.last_slow_at[gpu] = 0.4
        world.run(apart_s)
    world.run(2.0)
    assert world.prober.isolated == set(GPUS)
    world.last_slow_at.clear()
    for _ in range(200):
        world.step()
        assert world.prober.present == set(GPUS), "nor is any taken for gone while it changes hands"
    assert (world.also_tried, world.prober.isolated) == (set(), set())
    assert all(world.now - world.read[gpu] < 0.5 for gpu in GPUS)


def test_a_gpu_that_a_rank_is_bound_to_is_missed_only_by_who_was_asked_for_it(world: World) -> None:
    world.prober.set_bound_gpus({"GPU-new": None})
    assert not world.prober.absent, "the list that there is was made before"
    world.run(0.5)
    assert world.prober.absent == {"GPU-new"}


def test_a_gpu_that_goes_while_it_is_kept_apart_is_missed(world: World) -> None:
    world.last_slow_at[A] = 0.4
    world.run(1.0)
    assert world.prober.isolated == {A}
    world.gone.add(A)
    next(child for child in world.living if child.only == A).open_again()
    world.run(0.5)
    assert world.prober.absent == {A}


def test_a_gpu_that_is_let_go_is_held_by_nobody_and_looked_at_now_and_then(world: World) -> None:
    world.prober.set_detached({A}, world.now)
    world.run(1.0)
    held = 0
    started = len(world.started)
    for _ in range(600):
        world.step()
        held += any(touched == A for _, touched in world.touched)
    looks = [child for child in world.started[started:] if child.only == A]
    assert all(child.once for child in looks)
    assert 2 <= len(looks) == held <= 4
    assert world.prober.present == set(GPUS)
    assert (world.prober.detached, world.prober.isolated) == ({A}, set())
    world.prober.set_detached(set(), world.now)
    world.run(1.0)
    assert world.prober.listening == set(GPUS)
    assert world.now - world.read[A] < 0.5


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
def test_nobody_goes_where_one_is_stuck(steps: list[tuple[str, str, float]]) -> None:
    """Whatever GPUs do: of each kind one at the most is caught by a GPU, all are counted, and nobody follows them."""
    with pytest.MonkeyPatch.context() as patch:
        world = watched(patch)
        for what, gpu, seconds in steps:
            if what == "hangs":
                world.hung_incarnation.add(gpu)
            elif what == "sticks":
                world.stuck_pids.add(gpu)
            elif what == "heals":
                world.hung_incarnation.discard(gpu)
                world.stuck_pids.discard(gpu)
            elif what == "all heal":
                world.heal()
            else:
                for child in world.living:
                    if child.role == "events":
                        child.open_again()
            for _ in range(round(seconds / 0.1)):
                caught = {gpu: world.caught(gpu) for gpu in GPUS}
                world.step()
                for child, touched in world.touched:
                    assert touched not in GPUS or not set(caught[touched]) & world.living - {child}, "it followed"
                for one in GPUS:
                    kinds = Counter(child.kind for child in world.caught(one))
                    assert all(count == 1 for count in kinds.values()), kinds
                    old = [child.pid for child in world.caught(one) if world.now - (child.killed_at or 0) > 0.6]
                    assert set(old) <= set(world.prober.stuck_pids.get(one, ()))
        world.heal()
        world.run(POLICY.restart_backoff_s[1] + POLICY.settle_s + 5.0)
        assert (world.prober.stuck_pids, world.prober.isolated) == ({}, set())
        assert world.prober.listening == set(GPUS)
        assert all(world.now - world.read[gpu] < 0.5 for gpu in GPUS)


def test_a_wait_for_events_that_fails_is_a_trouble_until_one_has_ended(world: World, monkeypatch) -> None:
    listener = world.prober.event_waiter.child
    with monkeypatch.context() as failing:
        failing.setattr(listener, "current_call", lambda _now: None)  # it turns no more
        for _ in range(5):
            world.prober._on_message(listener, {"t": "broken", "error": "Unknown Error"})
            listener.open_again()
            world.run(1.0)
            assert world.prober.driver_error == "the wait for its events fails: Unknown Error"
    world.step()
    assert world.prober.driver_error is None


def test_the_listener_begins_anew_for_an_unheard_gpu_only_when_that_can_be_read(world: World) -> None:
    listener = world.prober.event_waiter.child
    world.failing.add(A)
    listener.open_again()
    while world.now < listener.started_at + 3 * REINIT_DELAY_RANGE_S[1]:
        world.step()
        assert world.prober.listening == {B, C}
        assert not listener.orders, "the others would not be heard meanwhile"
    world.failing.clear()
    world.run(1.0)
    assert world.prober.listening == set(GPUS)


def test_a_gpu_stays_apart_while_its_first_reading_there_gets_on(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.last_slow_at[A] = 2 * POLICY.settle_s
    while A not in world.prober.pids:
        world.step()
    (own,) = (child for child in world.living if child.only == A)
    monkeypatch.setattr(own, "run", lambda _now: None)
    monkeypatch.setattr(own, "last_response", lambda: (A, world.now))
    world.run(world.last_slow_at[A])
    assert own.killed_at is None
    assert world.said("driver_slow") == {A}
