"""The protocol between an engine core and its TP workers, with fake workers that record their calls."""

import os
import pickle
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import Any
from unittest import mock

import pytest

from elastic_daemon.controller.protocol import Layout, RankLoaded, RankReading
from elastic_daemon.errors import ConfigError, PeerLost
from elastic_daemon.rank import process as rank_process
from elastic_daemon.rank.engine.core import ElasticEngineCore
from elastic_daemon.rank.errors import RankFailure
from elastic_daemon.rank.tensor_parallel import worker_process
from elastic_daemon.rank.tensor_parallel.driver import TPDriverExecutor, TPDriverWorker
from elastic_daemon.rank.tensor_parallel.worker_handles import (
    AbortCollectives,
    ControlRpc,
    LoadProgress,
    Ping,
    Pong,
    RpcResult,
    StepFault,
    TPCommand,
    TPReply,
    TPWorkerGroup,
    WorkerHello,
    WorkerRpc,
)
from elastic_daemon.rank.tensor_parallel.worker_process import TPWorkerProc
from elastic_daemon.rank.worker.base import ElasticWorker
from elastic_daemon.vllm_compat.rank_plan import RankPlan, get_rank_plan, set_rank_plan
from tests.contract.rank.distributed.group_ranks import SPAWN
from tests.contract.watchdog.fake_daemon import until
from watchdog.heartbeat.layout import Phase, ProcessState
from watchdog.heartbeat.process_state import process_start_time, read_rank_state

pytestmark = [pytest.mark.contract, pytest.mark.long]

TIMEOUT_S = 120  # the first process imports vLLM


class FakeWorker:
    """Records its calls. A step with `waits` sends a `Pong`, and then blocks until it is aborted."""

    def __init__(self, send_reply: Callable[[TPReply], None]) -> None:
        self.done: list[str] = []
        self._send_reply = send_reply
        self._freed = threading.Event()

    def step(self, name: str, waits: bool = False) -> None:
        self.done.append(name)
        if waits:
            self._send_reply(Pong())
            self._freed.wait()
            raise PeerLost("the group was aborted")

    def find_wrong_slots(self, piece):
        raise RuntimeError("can't start new thread")

    def abort(self) -> int:
        self._freed.set()
        return 0

    def leave_group(self, keep_requests) -> None:
        self.done.append("left")


class RecordingTPWorker(TPWorkerProc):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection, (0, 1), None)
        self._worker: Any = FakeWorker(self.send)

    def _execute(self, command: WorkerRpc | ControlRpc) -> Any:
        if isinstance(command, WorkerRpc):
            return self._worker.step(*command.args)
        return super()._execute(command)

    def done(self) -> list[str]:
        done: list[str] = self._worker.done
        return done

    def expire_stall_timeout(self) -> None:
        worker_process.STEP_STALL_TIMEOUT_S = 0

    def fail_aborts(self) -> None:
        self._worker.abort = mock.Mock(side_effect=RuntimeError("can't start new thread"))

    def lose_a_peer(self) -> None:
        raise PeerLost("connection reset")


def _run_tp_worker(connection: Connection) -> None:
    RecordingTPWorker(connection).run_busy_loop()


@pytest.fixture
def tp_worker() -> Iterator[Connection]:
    """The engine core's end of the connection to a TP worker."""
    ours, theirs = SPAWN.Pipe()
    process = SPAWN.Process(target=_run_tp_worker, args=(theirs,), daemon=True)
    process.start()
    theirs.close()
    yield ours
    ours.close()
    process.join(TIMEOUT_S)
    assert process.exitcode == 0, "a TP worker exits with its core"


def send(tp_worker: Connection, *commands: TPCommand) -> None:
    for command in commands:
        tp_worker.send_bytes(pickle.dumps(command))


def receive(tp_worker: Connection) -> Any:
    assert tp_worker.poll(TIMEOUT_S)
    return tp_worker.recv()


def step(name: str, waits: bool = False) -> WorkerRpc:
    return WorkerRpc("execute_model", (name, waits), {})


@pytest.mark.slow
def test_steps_sent_before_a_fence_are_skipped(tp_worker: Connection) -> None:
    send(
        tp_worker,
        step("first"),
        step("second", waits=True),
        step("third"),
        ControlRpc("check_sampled_tokens", ([[1]],)),
    )
    assert isinstance(receive(tp_worker), Pong)
    send(tp_worker, AbortCollectives())
    send(
        tp_worker,
        step("depends on an aborted step"),
        ControlRpc("leave_group"),
        step("of the next epoch"),
        ControlRpc("done", needs_reply=True),
    )
    assert receive(tp_worker).result == ["first", "second", "left", "of the next epoch"]


def test_finish_steps_reports_an_aborted_step(tp_worker):
    send(tp_worker, step("complete"), ControlRpc("finish_steps", needs_reply=True))
    assert receive(tp_worker).result is True
    send(tp_worker, step("aborted", waits=True), ControlRpc("finish_steps", needs_reply=True))
    assert isinstance(receive(tp_worker), Pong)
    send(tp_worker, AbortCollectives())
    assert receive(tp_worker).result is False


def test_stalled_step_reports_a_fault_without_exiting(tp_worker: Connection) -> None:
    """When one GPU hangs, the TP workers of all ranks stall, so this must not fail their ranks."""
    send(tp_worker, ControlRpc("expire_stall_timeout"), step("long", waits=True))
    assert isinstance(receive(tp_worker), Pong)
    send(tp_worker, Ping())
    assert [type(receive(tp_worker)) for _ in range(2)] == [Pong, StepFault]
    send(tp_worker, AbortCollectives(), ControlRpc("leave_group"), ControlRpc("done", needs_reply=True))
    assert receive(tp_worker).result == ["long", "left"]


def test_peer_loss_is_returned_as_an_error(tp_worker: Connection) -> None:
    send(tp_worker, ControlRpc("lose_a_peer", needs_reply=True), Ping())
    replies = [receive(tp_worker), receive(tp_worker)]
    assert any(isinstance(reply, Pong) for reply in replies)
    assert any(isinstance(reply, RpcResult) and isinstance(reply.error, PeerLost) for reply in replies)


def test_failed_verification_does_not_exit_the_worker(tp_worker):
    send(tp_worker, ControlRpc("find_wrong_slots", (0,), needs_reply=True))
    assert str(receive(tp_worker).error) == "RuntimeError: can't start new thread"


def test_failed_abort_is_reported(tp_worker: Connection) -> None:
    send(tp_worker, ControlRpc("fail_aborts", needs_reply=True))
    assert receive(tp_worker) == RpcResult(None)
    send(tp_worker, AbortCollectives())
    assert receive(tp_worker) == RankFailure("RuntimeError: can't start new thread", by_device=False)


def _run_core() -> None:
    """Run a core in a process of its own, because it would exit with its TP workers."""
    pairs = [SPAWN.Pipe() for _ in range(2)]
    (_, first), (_, second) = pairs
    tp_workers = TPWorkerGroup([ours.fileno() for ours, _ in pairs], print)
    first.send_bytes(pickle.dumps(RpcResult(error=ConfigError("not with this model"))))
    second.send_bytes(pickle.dumps(RpcResult(1)))
    with pytest.raises(ConfigError, match="not with this model"):
        tp_workers.call("get_expert_map")
    progress = []
    tp_workers.on_progress = lambda: progress.append(True)
    for answer, connection in enumerate((first, second)):
        assert connection.recv() == ControlRpc("get_expert_map", needs_reply=True)
        connection.send_bytes(pickle.dumps(LoadProgress()))
        connection.send_bytes(pickle.dumps(RpcResult(answer)))
    assert tp_workers.collect_results() == [0, 1]
    assert progress == [True, True]
    os._exit(SUCCESS)


SUCCESS = 42


def test_core_raises_an_error_after_all_replies() -> None:
    process = SPAWN.Process(target=_run_core)
    process.start()
    process.join(TIMEOUT_S)
    assert process.exitcode == SUCCESS


ECC = "CUDA error: uncorrectable ECC error encountered"


@pytest.mark.parametrize(
    ("end", "expected"),
    [
        (signal.SIGKILL, None),
        (signal.SIGTERM, None),
        (signal.SIGUSR2, RankFailure("process ended: killed by SIGUSR2", by_device=False, shard=1)),
        (signal.SIGALRM, RankFailure("process ended: killed by SIGALRM", by_device=True, shard=1)),
        (RankFailure(ECC, by_device=True), RankFailure(ECC, by_device=True, shard=1)),
    ],
)
def test_core_exits_like_its_tp_worker(end: signal.Signals | RankFailure, expected: RankFailure | None) -> None:
    """An external kill makes no request a suspect, and a device fault blames the GPU."""
    (ours, theirs), (supervisor, control) = SPAWN.Pipe(), SPAWN.Pipe()
    core = SPAWN.Process(target=_run_idle_core, args=(ours, control))
    core.start()
    ours.close()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[theirs.fileno()]) as tp_worker:
        theirs.send(WorkerHello(tp_worker.pid, None))
        if isinstance(end, RankFailure):
            theirs.send(end)
        else:
            tp_worker.send_signal(end)
        theirs.close()
        core.join(TIMEOUT_S)
    assert core.exitcode == (1 if expected else -signal.SIGKILL)
    assert (supervisor.recv() if supervisor.poll() else None) == expected


def test_core_exits_on_an_unreadable_message() -> None:
    (ours, theirs), (supervisor, control) = SPAWN.Pipe(), SPAWN.Pipe()
    core = SPAWN.Process(target=_run_idle_core, args=(ours, control), daemon=True)
    core.start()
    theirs.send_bytes(b"no pickle")
    core.join(TIMEOUT_S)
    assert core.exitcode == 1
    assert supervisor.recv().error.startswith("UnpicklingError")


def _run_idle_core(connection: Connection, supervisor: Connection) -> None:
    TPWorkerGroup([connection.fileno()], supervisor.send)
    threading.Event().wait()


def test_watchdog_sees_a_compiling_tp_worker():
    name, heartbeat, seen = worker_process.PROC_COMM_PATH.read_bytes(), worker_process.TPWorkerHeartbeat(), []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as core:
        core.stdin.write(b"\n")
        core.stdout.readline()  # wait until `cat` runs
        for phase in (Phase.COMPILING, Phase.IDLE):
            heartbeat.set_phase(phase)
            seen.append(read_rank_state(core.pid, process_start_time(core.pid), [os.getpid()]))
    assert seen == [ProcessState.COMPILING, ProcessState.RUNNING]
    assert worker_process.PROC_COMM_PATH.read_bytes() == name


def test_tp_worker_reports_load_progress(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    monkeypatch.setattr(rank_process, "PROGRESS_INTERVAL_S", 0.0)
    monkeypatch.setattr(worker_process, "LocalExecutor", lambda config: get_rank_plan(config).on_progress() or 1 / 0)
    (ours, theirs), config = SPAWN.Pipe(), mock.Mock(additional_config={})
    set_rank_plan(config, RankPlan(0, (0,), 4, ""))
    with pytest.raises(ZeroDivisionError):  # after the first tensor
        TPWorkerProc(theirs, (0, 1), None).load_model(config)
    assert ours.poll()
    assert ours.recv() == LoadProgress()


def test_rank_is_loaded_only_after_its_tp_workers(monkeypatch):
    monkeypatch.setattr(ElasticEngineCore, "_initialize_kv_caches", lambda *_: None)
    monkeypatch.setattr(rank_process, "CompileMonitor", mock.Mock())
    core, sent = object.__new__(rank_process.SupervisedEngineCore), []
    core._identity, core._page, core._control = (0, 1), None, mock.Mock(send=sent.append)
    core.plan = RankPlan(0, (0,), 4, "", on_progress=lambda: sent.append(RankReading(0, 1)))
    core.model_executor = object.__new__(TPDriverExecutor)
    tp_workers = core.model_executor.tp_workers = mock.Mock()
    tp_workers.call = lambda name: tp_workers.on_progress() or getattr(TPWorkerProc, name)(None)
    core._initialize_kv_caches(None)
    assert sent == [RankReading(0, 1), RankLoaded(0, 1)]


def test_sampled_tokens_may_only_differ_in_an_aborted_step(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    word = [3]
    tp_worker = TPWorkerProc(None, (0, 1), None, lambda: word[0])
    tp_worker._worker = tp_worker._store = tp_worker._is_aborted = mock.Mock()
    for _ in range(2):
        tp_worker.connect("group", 0, 2)
        tp_worker._sampled_token_ids = [[5]]
        with pytest.raises(RuntimeError, match=r"\[\[5\]\].*\[\[20\]\]"):
            tp_worker.check_sampled_tokens([[20]])
        word[0] += 1
        tp_worker.check_sampled_tokens([[20]])


def test_fence_word_aborts_tp_worker_groups_before_the_core_does(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    word = [3]
    tp_worker = TPWorkerProc(None, (0, 1), None, lambda: word[0])
    tp_worker._worker, tp_worker._store, tp_worker._is_aborted = mock.Mock(), mock.Mock(), lambda: False
    tp_worker.connect("group", 0, 2)
    is_aborted = tp_worker._worker.connect.call_args.args[4]
    assert not is_aborted()
    word[0] += 1
    assert is_aborted()


@pytest.mark.parametrize("first", ["core", "tp_worker"])
def test_connect_raises_the_first_error_of_any_shard(monkeypatch, first):
    ends = [SPAWN.Pipe() for _ in range(2)]

    def run_tp_worker(end, fails):
        while not fails and not isinstance(pickle.loads(end.recv_bytes()), AbortCollectives):
            pass
        end.send(RpcResult(error=PeerLost("no memory" if fails else "the group was aborted")))

    def connect(_, store, prefix, group_rank, group_size, is_aborted, page):
        if first == "core":
            raise PeerLost("no memory")
        until(is_aborted, "the abort", TIMEOUT_S)
        raise PeerLost("the group was aborted")

    monkeypatch.setattr(ElasticWorker, "connect", connect, raising=False)
    worker = object.__new__(TPDriverWorker)
    worker.tp_workers = TPWorkerGroup([os.dup(ours.fileno()) for ours, _ in ends], print)
    worker.tp_workers._on_worker_exit = lambda index: None  # otherwise it would exit this process
    for (_, theirs), fails in zip(ends, (False, first == "tp_worker"), strict=True):
        threading.Thread(target=run_tp_worker, args=(theirs, fails), daemon=True).start()
    with pytest.raises(PeerLost, match="no memory"):
        worker.connect(None, "group", 0, 2, lambda: False, None)
    assert not worker.tp_workers.has_error


def test_shards_with_different_layouts_are_refused():
    own, other = Layout("aa", "Triton"), Layout("bb", "Marlin")
    worker = mock.Mock(shard_layout=own)
    worker.tp_workers.collect_results.side_effect = [[own, own], [own, other]]
    assert TPDriverWorker.get_layout(worker).digest == own.digest
    with pytest.raises(ConfigError, match=r"Triton.*Marlin"):
        TPDriverWorker.get_layout(worker)
