"""A rank whose group is fenced counts nothing, be the message under way or not."""

from __future__ import annotations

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
from elastic_daemon.errors import ElasticError, Fenced, PeerLost
from elastic_daemon.placement import Placement
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.rank.engine.core import ElasticEngineCore, ElasticFaultSentinel
from elastic_daemon.rank.heartbeat.reporter import DummyStepTracker
from elastic_daemon.wire.rank_messages import Call

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture
def word(tmp_path: Path) -> FenceWord:
    return FenceWord(tmp_path / "fence", writer=True)


@pytest.fixture
def core(word: FenceWord, tmp_path: Path) -> Any:
    """In epoch 4, with nothing but what a fence concerns."""
    core: Any = object.__new__(ElasticEngineCore)
    core._fence, core.epoch, core._last_fence_epoch = FenceWord(tmp_path / "fence"), 4, 0
    core._identity, core._instructions = (1, 2), queue.SimpleQueue()
    core._steps = SimpleNamespace(
        on_step_output=lambda: pytest.fail("the step counted"), busy_s=0.0, reset=lambda: None
    )
    core._dummy_steps, core._quiesced_cleanly = DummyStepTracker(core._steps), False
    word.fence(4)
    assert not core.is_fenced
    return core


def test_the_output_of_a_step_is_dropped_once_the_word_is_written(core: Any, word: FenceWord) -> None:
    word.fence(5)
    for leave in (core._process_aborts_queue, core._process_input_queue):
        with pytest.raises(Fenced, match="5"):
            leave()


def test_connections_are_broken_when_the_message_comes_and_once(core: Any, word: FenceWord) -> None:
    aborts: list[int] = []

    def abort() -> int:
        aborts.append(word.epoch)
        return 3

    core.worker = SimpleNamespace(abort=abort)
    word.fence(5)
    assert aborts == []
    for epoch in (5, 5, 4):
        core._abort_collectives(epoch)
    assert aborts == [5]
    word.fence(6)
    core._abort_collectives(6)
    assert aborts == [5, 6]


def test_a_busy_rank_says_so_when_it_is_fenced(core):
    sent = []
    core.worker, core._control, core._steps.busy_s = SimpleNamespace(abort=int), SimpleNamespace(send=sent.append), 9.0
    core._abort_collectives(5)
    assert sent == [p.RankBusy(1, 2, 5, 9.0)]


def test_who_loses_a_peer_keeps_its_connections_until_the_epoch_is_void(core: Any, word: FenceWord) -> None:
    """An abort before would hand rubbish to peers that nothing tells to drop it."""
    told: list[tuple[object, int]] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core.dp_group = SimpleNamespace(aborted=True)
    core._control = SimpleNamespace(send=lambda message: told.append((type(message), word.epoch)))
    core._handle_call = lambda call: told.append((call.name, word.epoch))
    core.leave_epoch, core.park = (
        lambda error: told.append(("left", word.epoch)),
        lambda: told.append(("parked", word.epoch)),
    )

    def fence() -> None:
        word.fence(5)
        core._instructions.put(p.Fence(1, 5))

    for instruction in (Call(1, "column"), p.Quiesce(1, 4)):
        core._instructions.put(instruction)
    timer = threading.Timer(0.3, fence)
    timer.start()
    ElasticFaultSentinel(core).on_fault(PeerLost("a connection broke"))
    timer.join()
    assert told == [(p.RankFault, 4), ("column", 4), ("left", 5), ("parked", 5)]
    assert core._instructions.get_nowait() == p.Fence(1, 5), "it is answered when it is parked"
    assert core._instructions.empty()


@pytest.mark.parametrize(("broke_it", "told_in"), [(True, 4), (False, 5)])
def test_who_has_broken_its_connections_speaks_first(
    core: Any, word: FenceWord, broke_it: bool, told_in: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The supervisor blames whoever it hears first."""
    monkeypatch.setattr("elastic_daemon.rank.engine.core.FAULT_REPORT_DELAY_S", 30.0)
    told: list[int] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core.dp_group = SimpleNamespace(aborted=broke_it)
    core._control = SimpleNamespace(send=lambda _: told.append(word.epoch))
    core.leave_epoch, core.park = lambda _: None, lambda: None

    def fence() -> None:
        word.fence(5)
        core._instructions.put(p.Fence(1, 5))

    timer = threading.Timer(0.3, fence)
    timer.start()
    ElasticFaultSentinel(core).on_fault(PeerLost("a connection broke"))
    timer.join()
    assert told == [told_in]


def test_a_defect_of_its_own_ends_a_rank_unless_it_is_fenced(core: Any, word: FenceWord) -> None:
    left: list[Exception] = []
    core.leave_epoch, core.park = left.append, lambda: None
    with pytest.raises(ZeroDivisionError):
        ElasticFaultSentinel(core).on_fault(ZeroDivisionError())
    word.fence(5)
    ElasticFaultSentinel(core).on_fault(error := ZeroDivisionError())
    assert left == [error], "what a step trips over that was cut"


def test_nothing_waits_for_a_step_of_the_epoch_that_was_left(core: Any) -> None:
    """vLLM 0.35 schedules nothing while a step waits to be sampled, which one of a void epoch would do for ever."""
    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._expert_tasks = SimpleNamespace(cancel=lambda: None)
    core.worker = SimpleNamespace(leave_group=lambda keep_requests: None)
    core.scheduler = SimpleNamespace(roll_back_steps=lambda: 3)
    core.batch_queue, core.deferred_step = deque(["a step in flight"]), ("one that waits for a grammar", "its future")
    core._dummy_steps._in_flight.append(lambda: pytest.fail("one without requests, too"))
    core.leave_epoch(PeerLost("a connection broke"))
    core._dummy_steps.wait_all()
    assert (list(core.batch_queue), core.deferred_step) == ([], None)


@pytest.mark.parametrize("spoilt", [None, "a step is in flight", "a follower was cut", "the fence came meanwhile"])
def test_a_rank_that_stood_still_keeps_all_of_its_requests(core, word, spoilt):
    done = []

    def end_steps():
        if spoilt == "the fence came meanwhile":
            word.fence(5)
        return spoilt != "a follower was cut"

    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._expert_tasks, core.batch_queue = SimpleNamespace(cancel=lambda: None), None
    core._control = SimpleNamespace(send=lambda _: word.fence(5))
    core.worker = SimpleNamespace(finish_steps=end_steps, leave_group=lambda keep_requests: done.append(keep_requests))
    core.scheduler = SimpleNamespace(
        is_between_steps=spoilt != "a step is in flight", requests={}, roll_back_steps=lambda: done.append("void")
    )
    with pytest.raises(Fenced) as fenced:
        core._quiesce()
    core.leave_epoch(fenced.value)
    assert done == ([False, "void"] if spoilt else [True])
    core.leave_epoch(PeerLost("in a step of the next epoch"))
    assert done[-2:] == [False, "void"]


def test_the_last_steps_of_an_epoch_name_their_weights_as_all_others(core, word):
    sent, done = [], SimpleNamespace(result=lambda: "an output")
    core._page = SimpleNamespace(set_phase=lambda phase: None)
    core._control = SimpleNamespace(send=lambda _: word.fence(5))
    core.batch_queue, core._weight_version = deque([(done, "a step", done)]), "default"
    core.log_error_detail, core._process_aborts_queue = contextlib.nullcontext, lambda: None
    core.scheduler = SimpleNamespace(is_between_steps=False, update_from_output=lambda *_: {0: SimpleNamespace()})
    core.output_queue = SimpleNamespace(put_nowait=sent.append)
    with pytest.raises(Fenced):
        core._quiesce()
    assert [outputs.weight_version for _, outputs in sent] == ["default"]


def test_a_rank_takes_requests_under_its_incarnation_however_high(core, monkeypatch):
    monkeypatch.setattr(DPEngineCoreProc, "process_input_sockets", lambda *given: identities.append(given[3]))
    identities, core._identity = [], (1, 1 << 16)
    core.process_input_sockets([], None, b"\0\0", None)
    assert identities == [b"\0\0\1"]


@pytest.mark.parametrize(
    ("hosts", "device", "ends"), [((0, 1), "cuda", True), ((), "cuda", False), ((0, 1), "cpu", False)]
)
def test_only_gpus_of_several_hosts_ask_whether_a_port_has_failed_them(core, hosts, device, ends):
    sent = []
    core._rdma_ports = mock.Mock(**{"on_connect_failed.side_effect": ElasticError("a port")})
    core.worker = mock.Mock(**{"connect.side_effect": PeerLost("nobody came"), "model_runner.device.type": device})
    core._page, core._store, core.plan = mock.Mock(), mock.Mock(), SimpleNamespace(rank=1)
    core._control = SimpleNamespace(send=sent.append)
    placement = Placement(2, dict.fromkeys((0, 1), np.array([[0, 1]])))
    with pytest.raises(ElasticError, match="a port") if ends else contextlib.nullcontext():
        core._regroup(p.Regroup(1, 5, (0, 1), placement, (), hosts=hosts))
    assert sent == ([] if ends else [p.RegroupFailed(1, 2, 5, "nobody came")])


def test_instructions_of_an_epoch_that_is_void_are_dropped(core: Any, word: FenceWord) -> None:
    answered: list[object] = []
    core._page = SimpleNamespace(set_phase=lambda phase: None, beat=lambda: None)
    core._control = SimpleNamespace(send=answered.append)
    core.worker = SimpleNamespace(release=lambda: None, get_expert_map=lambda: np.array([[0, 1]]))
    started: list[int] = []
    core._start_epoch, core._regroup = started.append, lambda plan: True
    word.fence(6)
    placement = Placement(2, {1: np.array([[0, 1]])})
    regroup = [p.Regroup(1, epoch, (1,), placement, ()) for epoch in (5, 6)]
    for instruction in (regroup[0], p.Resume(1, 5), p.Fence(1, 5), p.Fence(1, 6), regroup[1], p.Resume(1, 6)):
        core._instructions.put(instruction)
    core.park()
    assert answered == [p.RankFenced(1, 2, 6, ((0, 1),))]
    assert started == [6]


def test_a_rank_is_not_ready_before_it_has_reached_the_store(core):
    def reach(is_void):
        assert not is_void()
        core._store = "that of the next supervisor"
        assert is_void()
        raise PeerLost("left")

    def told():
        core._store = SimpleNamespace(get_store=reach)
        core._store_ready.set()

    core._store_ready = threading.Event()
    threading.Timer(0.05, told).start()
    core._wait_for_store()
    assert core._store == "that of the next supervisor"
