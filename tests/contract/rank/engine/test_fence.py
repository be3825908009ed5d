"""A fenced engine core discards its steps, whether or not the fence message has arrived."""

import contextlib
import queue
import threading
from collections import deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
from vllm.v1.engine.core import DPEngineCoreProc

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import Placement
from elastic_daemon.errors import ElasticError, Fenced, PeerLost, WeightsChanged
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank.engine.core import ElasticEngineCore, ElasticFaultSentinel
from elastic_daemon.rank.heartbeat.reporter import DummyStepTracker
from elastic_daemon.wire.rank_messages import Call
from watchdog.heartbeat.layout import Phase

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture
def fence_word(tmp_path: Path) -> FenceWord:
    return FenceWord(tmp_path / "fence", writer=True)


@pytest.fixture
def core(fence_word: FenceWord, tmp_path: Path) -> Any:
    """An engine core in epoch 4, with only the state that fencing needs."""
    core: Any = object.__new__(ElasticEngineCore)
    core._fence, core.epoch, core._last_fence_epoch = FenceWord(tmp_path / "fence"), 4, 0
    core._identity, core._instructions, core.dp_group = (1, 2), queue.SimpleQueue(), None
    core._steps = SimpleNamespace(
        on_step_output=lambda: pytest.fail("the step counted"), busy_s=0.0, reset=lambda: None
    )
    core._dummy_steps, core._quiesced_cleanly = DummyStepTracker(core._steps), False
    fence_word.fence(4)
    assert not core.is_fenced
    return core


def test_step_output_is_discarded_once_the_fence_word_changes(core: Any, fence_word: FenceWord) -> None:
    fence_word.fence(5)
    for leave in (core._process_aborts_queue, core._process_input_queue):
        with pytest.raises(Fenced, match="5"):
            leave()


def test_connections_are_aborted_once_per_fence_message(core: Any, fence_word: FenceWord) -> None:
    aborts: list[int] = []

    def abort() -> int:
        aborts.append(fence_word.epoch)
        return 3

    core.worker = SimpleNamespace(abort=abort)
    fence_word.fence(5)
    assert aborts == []
    for epoch in (5, 5, 4):
        core._abort_collectives(epoch)
    assert aborts == [5]
    fence_word.fence(6)
    core._abort_collectives(6)
    assert aborts == [5, 6]


def test_busy_rank_reports_its_remaining_work(core):
    sent = []
    core.worker, core._control, core._steps.busy_s = SimpleNamespace(abort=int), SimpleNamespace(send=sent.append), 9.0
    core._abort_collectives(5)
    assert sent == [p.RankBusy(1, 2, 5, 9.0)]


def test_rank_that_lost_a_peer_keeps_its_connections_until_the_fence(core: Any, fence_word: FenceWord) -> None:
    """An earlier abort would give invalid data to peers that do not know that they must discard it."""
    events: list[tuple[object, int]] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core.dp_group = SimpleNamespace(aborted=True, find_culprit=lambda: None)
    core._control = SimpleNamespace(send=lambda message: events.append((type(message), fence_word.epoch)))
    core._handle_call = lambda call: events.append((call.name, fence_word.epoch))
    core.leave_epoch, core.park = (
        lambda error: events.append(("left", fence_word.epoch)),
        lambda: events.append(("parked", fence_word.epoch)),
    )

    def fence() -> None:
        fence_word.fence(5)
        core._instructions.put(p.Fence(1, 5))

    for instruction in (Call(1, "expert_map"), p.Quiesce(1, 4)):
        core._instructions.put(instruction)
    timer = threading.Timer(0.3, fence)
    timer.start()
    ElasticFaultSentinel(core).on_fault(PeerLost("a connection broke"))
    timer.join()
    assert events == [(p.RankFault, 4), ("expert_map", 4), ("left", 5), ("parked", 5)]
    assert core._instructions.get_nowait() == p.Fence(1, 5), "`park` responds to it"
    assert core._instructions.empty()


@pytest.mark.parametrize(("aborted", "reported_in"), [(True, 4), (False, 5)])
def test_rank_that_aborted_its_connections_reports_first(
    core: Any, fence_word: FenceWord, aborted: bool, reported_in: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The supervisor blames the first rank that reports."""
    monkeypatch.setattr("elastic_daemon.rank.engine.core.FAULT_REPORT_DELAY_S", 30.0)
    events: list[int] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core.dp_group = SimpleNamespace(aborted=aborted, find_culprit=lambda: None)
    core._control = SimpleNamespace(send=lambda _: events.append(fence_word.epoch))
    core.leave_epoch, core.park = lambda _: None, lambda: None

    def fence() -> None:
        fence_word.fence(5)
        core._instructions.put(p.Fence(1, 5))

    timer = threading.Timer(0.3, fence)
    timer.start()
    ElasticFaultSentinel(core).on_fault(PeerLost("a connection broke"))
    timer.join()
    assert events == [reported_in]


def test_own_error_exits_the_rank_unless_it_is_fenced(core: Any, fence_word: FenceWord) -> None:
    left: list[Exception] = []
    core.leave_epoch, core.park = left.append, lambda: None
    with pytest.raises(ZeroDivisionError):
        ElasticFaultSentinel(core).on_fault(ZeroDivisionError())
    fence_word.fence(5)
    ElasticFaultSentinel(core).on_fault(error := ZeroDivisionError())
    assert left == [error], "an aborted step may fail in any way"


@pytest.mark.parametrize("confirmed", [True, False])
def test_corruption_parks_the_rank_and_always_leads_to_a_fence(core, fence_word, confirmed):
    """A confirmed finding has been reported by the monitor. Peers also wait for this rank after an unconfirmed one."""
    events = []
    core.integrity = SimpleNamespace(on_weights_changed=lambda: events.append("confirmation"), is_corrupted=confirmed)
    core._page = SimpleNamespace(set_phase=events.append)
    core._control = SimpleNamespace(send=lambda message: events.append(type(message)))
    core.wait_for_fence, core.leave_epoch = lambda: events.append("fence"), lambda _: events.append("left")
    core.park = lambda: None
    ElasticFaultSentinel(core).on_fault(WeightsChanged("in a move"))
    assert events == ["confirmation", Phase.PARKED, *([] if confirmed else [p.RankFault]), "fence", "left"]


def test_rank_that_finds_corruption_after_its_regroup_does_not_resume(core, fence_word):
    started, core.integrity = [], mock.Mock(is_corrupted=False)

    def regroup(plan):
        core.integrity.is_corrupted = plan.epoch == 4
        return True

    core._page, core._regroup, core._start_epoch = mock.Mock(), regroup, started.append
    for epoch in (4, 5):
        core._instructions.put(p.Regroup(1, epoch, (1,), Placement(2, {1: np.array([[0, 1]])}), ()))
        core._instructions.put(p.Resume(1, epoch))
    core.park()
    assert started == [5]


@pytest.mark.parametrize("changed", [True, False])
def test_worker_drops_its_requests_with_a_new_cache_generation(core, changed):
    core.worker = mock.Mock(**{"connect.side_effect": PeerLost("timed out")})
    core.scheduler = mock.Mock(set_cache_generation=lambda generation: changed and generation == 3)
    core._page, core._store, core._control, core.plan = mock.Mock(), mock.Mock(), mock.Mock(), SimpleNamespace(rank=1)
    core._regroup(p.Regroup(1, 5, (1,), Placement(2, {1: np.array([[0, 1]])}), (), cache_generation=3))
    assert core.worker.clear_requests.called == changed
    core.scheduler.begin_epoch.assert_called_once_with(5, ())


def test_checks_continue_while_the_engine_polls_without_stepping(core, monkeypatch):
    monkeypatch.setattr(DPEngineCoreProc, "_process_input_queue", lambda _: None)
    core.integrity, core.has_work = mock.Mock(), lambda: True
    for core.engines_running in (True, False):
        core._process_input_queue()
        assert core.integrity.run_idle.called != core.engines_running


def test_leave_epoch_drops_all_pending_steps(core: Any) -> None:
    """vLLM 0.36 schedules nothing while a step waits to be sampled, which an aborted one would do forever."""
    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._expert_tasks = SimpleNamespace(cancel=lambda: None)
    core.worker = SimpleNamespace(leave_group=lambda keep_requests: None)
    core.scheduler = SimpleNamespace(roll_back_steps=lambda: 3)
    core.batch_queue, core.deferred_step = deque(["a step in flight"]), ("a step waiting for a grammar", "its future")
    core._dummy_steps._in_flight.append(lambda: pytest.fail("waited for an aborted dummy step"))
    core.leave_epoch(PeerLost("a connection broke"))
    core._dummy_steps.wait_all()
    assert (list(core.batch_queue), core.deferred_step) == ([], None)


@pytest.mark.parametrize("problem", [None, "step in flight", "TP worker aborted", "early fence"])
def test_only_a_clean_quiesce_skips_the_rollback(core, fence_word, problem):
    calls = []

    def finish_steps():
        if problem == "early fence":
            fence_word.fence(5)
        return problem != "TP worker aborted"

    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._expert_tasks, core.batch_queue = SimpleNamespace(cancel=lambda: None), None
    core._control = SimpleNamespace(send=lambda _: fence_word.fence(5))
    core.worker = SimpleNamespace(
        finish_steps=finish_steps, leave_group=lambda keep_requests: calls.append(keep_requests)
    )
    core.scheduler = SimpleNamespace(
        is_between_steps=problem != "step in flight", requests={}, roll_back_steps=lambda: calls.append("rollback")
    )
    with pytest.raises(Fenced) as fenced:
        core._quiesce()
    core.leave_epoch(fenced.value)
    assert calls == ([False, "rollback"] if problem else [True])
    core.leave_epoch(PeerLost("in a step of the next epoch"))
    assert calls[-2:] == [False, "rollback"]


def test_outputs_during_quiesce_carry_the_weight_version(core, fence_word):
    sent, done = [], SimpleNamespace(result=lambda: "an output")
    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._control = SimpleNamespace(send=lambda _: fence_word.fence(5))
    core.batch_queue, core._weight_version = deque([(done, "a step", done)]), "default"
    core.log_error_detail, core._process_aborts_queue = contextlib.nullcontext, lambda: None
    core.scheduler = SimpleNamespace(is_between_steps=False, update_from_output=lambda *_: {0: SimpleNamespace()})
    core.output_queue = SimpleNamespace(put_nowait=sent.append)
    with pytest.raises(Fenced):
        core._quiesce()
    assert [outputs.weight_version for _, outputs in sent] == ["default"]


def test_zmq_identity_fits_large_incarnations(core, monkeypatch):
    monkeypatch.setattr(DPEngineCoreProc, "process_input_sockets", lambda *args: identities.append(args[3]))
    identities, core._identity = [], (1, 1 << 16)
    core.process_input_sockets([], None, b"\0\0", None)
    assert identities == [b"\0\0\1"]


@pytest.mark.parametrize(
    ("hosts", "device", "exits"), [((0, 1), "cuda", True), ((), "cuda", False), ((0, 1), "cpu", False)]
)
def test_rdma_ports_are_checked_only_for_multi_node_gpu_groups(core, hosts, device, exits):
    sent = []
    core._rdma_ports = mock.Mock(**{"on_connect_failed.side_effect": ElasticError("a port")})
    core.worker = mock.Mock(**{"connect.side_effect": PeerLost("timed out"), "model_runner.device.type": device})
    core._page, core._store, core.plan = mock.Mock(), mock.Mock(), SimpleNamespace(rank=1)
    core._control, core.scheduler = SimpleNamespace(send=sent.append), mock.Mock()
    placement = Placement(2, dict.fromkeys((0, 1), np.array([[0, 1]])))
    with pytest.raises(ElasticError, match="a port") if exits else contextlib.nullcontext():
        core._regroup(p.Regroup(1, 5, (0, 1), placement, (), hosts=hosts))
    assert sent == ([] if exits else [p.RegroupFailed(1, 2, 5, "timed out")])


def test_instructions_of_a_fenced_epoch_are_dropped(core: Any, fence_word: FenceWord) -> None:
    responses: list[object] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core._control = SimpleNamespace(send=responses.append)
    core.worker = SimpleNamespace(release=lambda: None, get_expert_map=lambda: np.array([[0, 1]]))
    started: list[int] = []
    core._start_epoch, core._regroup = started.append, lambda plan: True
    fence_word.fence(6)
    placement = Placement(2, {1: np.array([[0, 1]])})
    regroup = [p.Regroup(1, epoch, (1,), placement, ()) for epoch in (5, 6)]
    for instruction in (regroup[0], p.Resume(1, 5), p.Fence(1, 5), p.Fence(1, 6), regroup[1], p.Resume(1, 6)):
        core._instructions.put(instruction)
    core.park()
    assert responses == [p.RankFenced(1, 2, 6, ((0, 1),))]
    assert started == [6]


def test_store_wait_ends_when_the_store_is_replaced(core):
    def get_store(is_aborted):
        assert not is_aborted()
        core._store = "the next supervisor's store"
        assert is_aborted()
        raise PeerLost("aborted")

    def announce_store():
        core._store = SimpleNamespace(get_store=get_store)
        core._store_ready.set()

    core._store_ready = threading.Event()
    threading.Timer(0.05, announce_store).start()
    core._wait_for_store()
    assert core._store == "the next supervisor's store"
