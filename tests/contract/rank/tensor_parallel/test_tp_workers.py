"""What a core and the followers of its rank tell each other. Their workers only write down what they are asked for."""

from __future__ import annotations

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

pytestmark = pytest.mark.contract

PATIENCE_S = 120
"""The first process imports vLLM."""


class Notes:
    """Takes the place of a worker. A step that is told to wait says so, and waits for its peers until it is freed."""

    def __init__(self, say: Callable[[TPReply], None]) -> None:
        self.done: list[str] = []
        self._say = say
        self._freed = threading.Event()

    def step(self, name: str, waits: bool = False) -> None:
        self.done.append(name)
        if waits:
            self._say(Pong())
            self._freed.wait()
            raise PeerLost("the group was aborted")

    def find_wrong_slots(self, piece):
        raise RuntimeError("can't start new thread")

    def abort(self) -> int:
        self._freed.set()
        return 0

    def leave_group(self, keep_requests) -> None:
        self.done.append("left")


class NotingFollower(TPWorkerProc):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection, (0, 1), None)
        self._worker: Any = Notes(self.send)

    def _execute(self, command: WorkerRpc | ControlRpc) -> Any:
        if isinstance(command, WorkerRpc):
            return self._worker.step(*command.args)
        return super()._execute(command)

    def done(self) -> list[str]:
        done: list[str] = self._worker.done
        return done

    def lose_patience(self) -> None:
        worker_process.STEP_STALL_TIMEOUT_S = 0

    def lose_threads(self) -> None:
        self._worker.abort = mock.Mock(side_effect=RuntimeError("can't start new thread"))

    def lose_a_peer(self) -> None:
        raise PeerLost("nobody is there")


def _follow(connection: Connection) -> None:
    NotingFollower(connection).run_busy_loop()


@pytest.fixture
def follower() -> Iterator[Connection]:
    """The core's end."""
    ours, theirs = SPAWN.Pipe()
    process = SPAWN.Process(target=_follow, args=(theirs,), daemon=True)
    process.start()
    theirs.close()
    yield ours
    ours.close()
    process.join(PATIENCE_S)
    assert process.exitcode == 0, "it ends with its core"


def tell(follower: Connection, *orders: TPCommand) -> None:
    for order in orders:
        follower.send_bytes(pickle.dumps(order))


def hear(follower: Connection) -> Any:
    assert follower.poll(PATIENCE_S)
    return follower.recv()


def step(name: str, waits: bool = False) -> WorkerRpc:
    return WorkerRpc("execute_model", (name, waits), {})


@pytest.mark.slow
@pytest.mark.ci
def test_steps_that_were_ordered_before_a_fence_are_void(follower: Connection) -> None:
    tell(
        follower, step("first"), step("second", waits=True), step("third"), ControlRpc("check_sampled_tokens", ([[1]],))
    )
    assert isinstance(hear(follower), Pong)
    tell(follower, AbortCollectives())
    tell(
        follower,
        step("built on a void one"),
        ControlRpc("leave_group"),
        step("of the next epoch"),
        ControlRpc("done", needs_reply=True),
    )
    assert hear(follower).result == ["first", "second", "left", "of the next epoch"]


def test_a_follower_says_whether_it_has_ended_all_steps(follower):
    tell(follower, step("whole"), ControlRpc("finish_steps", needs_reply=True))
    assert hear(follower).result is True
    tell(follower, step("cut", waits=True), ControlRpc("finish_steps", needs_reply=True))
    assert isinstance(hear(follower), Pong)
    tell(follower, AbortCollectives())
    assert hear(follower).result is False


def test_who_waits_for_long_asks_for_a_fence_and_goes_on(follower: Connection) -> None:
    """On GPUs all followers of all ranks do so when one GPU hangs: none may end its rank for that."""
    tell(follower, ControlRpc("lose_patience"), step("long", waits=True))
    assert isinstance(hear(follower), Pong)
    tell(follower, Ping())
    assert [type(hear(follower)) for _ in range(2)] == [Pong, StepFault]
    tell(follower, AbortCollectives(), ControlRpc("leave_group"), ControlRpc("done", needs_reply=True))
    assert hear(follower).result == ["long", "left"]


def test_errors_of_peers_are_answered(follower: Connection) -> None:
    tell(follower, ControlRpc("lose_a_peer", needs_reply=True), Ping())
    heard = [hear(follower), hear(follower)]
    assert any(isinstance(word, Pong) for word in heard)
    assert any(isinstance(word, RpcResult) and isinstance(word.error, PeerLost) for word in heard)


def test_a_verification_that_fails_ends_no_follower(follower):
    tell(follower, ControlRpc("find_wrong_slots", (0,), needs_reply=True))
    assert str(hear(follower).error) == "RuntimeError: can't start new thread"


def test_a_follower_that_cannot_break_free_says_why(follower: Connection) -> None:
    tell(follower, ControlRpc("lose_threads", needs_reply=True))
    assert hear(follower) == RpcResult(None)
    tell(follower, AbortCollectives())
    assert hear(follower) == RankFailure("RuntimeError: can't start new thread", by_device=False)


def _lead() -> None:
    """A core, which would end with its followers: so it has a process of its own."""
    pairs = [SPAWN.Pipe() for _ in range(2)]
    (_, first), (_, second) = pairs
    followers = TPWorkerGroup([ours.fileno() for ours, _ in pairs], print)
    first.send_bytes(pickle.dumps(RpcResult(error=ConfigError("not with this model"))))
    second.send_bytes(pickle.dumps(RpcResult(1)))
    with pytest.raises(ConfigError, match="not with this model"):
        followers.call("get_expert_map")
    progress = []
    followers.on_progress = lambda: progress.append(True)
    for answer, connection in enumerate((first, second)):
        assert connection.recv() == ControlRpc("get_expert_map", needs_reply=True)
        connection.send_bytes(pickle.dumps(LoadProgress()))
        connection.send_bytes(pickle.dumps(RpcResult(answer)))
    assert followers.collect_results() == [0, 1]
    assert progress == [True, True]
    os._exit(ALL_WELL)


ALL_WELL = 42


def test_a_core_hears_of_an_error_when_all_have_answered() -> None:
    process = SPAWN.Process(target=_lead)
    process.start()
    process.join(PATIENCE_S)
    assert process.exitcode == ALL_WELL


ECC = "CUDA error: uncorrectable ECC error encountered"


@pytest.mark.parametrize(
    ("end", "told"),
    [
        (signal.SIGKILL, None),
        (signal.SIGTERM, None),
        (signal.SIGUSR2, RankFailure("process ended: killed by SIGUSR2", by_device=False, shard=1)),
        (signal.SIGALRM, RankFailure("process ended: killed by SIGALRM", by_device=True, shard=1)),
        (RankFailure(ECC, by_device=True), RankFailure(ECC, by_device=True, shard=1)),
    ],
)
def test_a_core_ends_as_its_follower_has(end: signal.Signals | RankFailure, told: RankFailure | None) -> None:
    """Requests of a rank that was killed are no suspects, and a GPU that fails is named."""
    (ours, theirs), (hearing, telling) = SPAWN.Pipe(), SPAWN.Pipe()
    core = SPAWN.Process(target=_wait_with, args=(ours, telling))
    core.start()
    ours.close()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[theirs.fileno()]) as follower:
        theirs.send(WorkerHello(follower.pid, None))
        if isinstance(end, RankFailure):
            theirs.send(end)
        else:
            follower.send_signal(end)
        theirs.close()
        core.join(PATIENCE_S)
    assert core.exitcode == (1 if told else -signal.SIGKILL)
    assert (hearing.recv() if hearing.poll() else None) == told


def test_a_core_that_cannot_hear_its_follower_ends_and_says_why() -> None:
    (ours, theirs), (hearing, telling) = SPAWN.Pipe(), SPAWN.Pipe()
    core = SPAWN.Process(target=_wait_with, args=(ours, telling), daemon=True)
    core.start()
    theirs.send_bytes(b"no word")
    core.join(PATIENCE_S)
    assert core.exitcode == 1
    assert hearing.recv().error.startswith("UnpicklingError")


def _wait_with(connection: Connection, supervisor: Connection) -> None:
    TPWorkerGroup([connection.fileno()], supervisor.send)
    threading.Event().wait()


def test_the_watchdog_sees_that_a_follower_compiles():
    name, pulse, seen = worker_process.PROC_COMM_PATH.read_bytes(), worker_process.TPWorkerHeartbeat(), []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as core:
        core.stdin.write(b"\n")
        core.stdout.readline()  # it has been loaded
        for phase in (Phase.COMPILING, Phase.IDLE):
            pulse.set_phase(phase)
            seen.append(read_rank_state(core.pid, process_start_time(core.pid), [os.getpid()]))
    assert seen == [ProcessState.COMPILING, ProcessState.RUNNING]
    assert worker_process.PROC_COMM_PATH.read_bytes() == name


def test_a_follower_says_that_it_gets_on_with_its_weights(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    monkeypatch.setattr(rank_process, "PROGRESS_INTERVAL_S", 0.0)
    monkeypatch.setattr(worker_process, "LocalExecutor", lambda config: get_rank_plan(config).on_progress() or 1 / 0)
    (ours, theirs), config = SPAWN.Pipe(), mock.Mock(additional_config={})
    set_rank_plan(config, RankPlan(0, (0,), 4, ""))
    with pytest.raises(ZeroDivisionError):  # after the first tensor
        TPWorkerProc(theirs, (0, 1), None).load_model(config)
    assert ours.poll()
    assert ours.recv() == LoadProgress()


def test_a_rank_reads_its_weights_for_as_long_as_a_follower_does(monkeypatch):
    monkeypatch.setattr(ElasticEngineCore, "_initialize_kv_caches", lambda *_: None)
    monkeypatch.setattr(rank_process, "CompileMonitor", mock.Mock())
    core, said = object.__new__(rank_process.SupervisedEngineCore), []
    core._identity, core._page, core._control = (0, 1), None, mock.Mock(send=said.append)
    core.plan = RankPlan(0, (0,), 4, "", on_progress=lambda: said.append(RankReading(0, 1)))
    core.model_executor = object.__new__(TPDriverExecutor)
    followers = core.model_executor.tp_workers = mock.Mock()
    followers.call = lambda name: followers.on_progress() or getattr(TPWorkerProc, name)(None)
    core._initialize_kv_caches(None)
    assert said == [RankReading(0, 1), RankLoaded(0, 1)]


def test_tokens_of_a_void_step_may_differ_and_no_others(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    word = [3]
    follower = TPWorkerProc(None, (0, 1), None, lambda: word[0])
    follower._worker = follower._store = follower._is_aborted = mock.Mock()
    for _ in range(2):
        follower.connect("group", 0, 2)
        follower._sampled_token_ids = [[5]]
        with pytest.raises(RuntimeError, match="this process sampled"):
            follower.check_sampled_tokens([[20]])
        word[0] += 1
        follower.check_sampled_tokens([[20]])


def test_the_groups_of_a_follower_are_void_by_the_fence_word_before_its_core_says_so(monkeypatch):
    monkeypatch.setattr(TPWorkerProc, "_run_receiver", lambda _: None)
    word = [3]
    follower = TPWorkerProc(None, (0, 1), None, lambda: word[0])
    follower._worker, follower._store, follower._is_aborted = mock.Mock(), mock.Mock(), lambda: False
    follower.connect("group", 0, 2)
    is_void = follower._worker.connect.call_args.args[4]
    assert not is_void()
    word[0] += 1
    assert is_void()


@pytest.mark.parametrize("first", ["core", "follower"])
def test_a_rank_says_at_once_why_one_of_its_processes_cannot_connect(monkeypatch, first):
    ends = [SPAWN.Pipe() for _ in range(2)]

    def follow(end, fails):
        while not fails and not isinstance(pickle.loads(end.recv_bytes()), AbortCollectives):
            pass
        end.send(RpcResult(error=PeerLost("no memory" if fails else "the group is void")))

    def meet(_, store, prefix, position, members, is_void, page):
        if first == "core":
            raise PeerLost("no memory")
        until(is_void, "an end of the meeting", PATIENCE_S)
        raise PeerLost("the group is void")

    monkeypatch.setattr(ElasticWorker, "connect", meet, raising=False)
    worker = object.__new__(TPDriverWorker)
    worker.tp_workers = TPWorkerGroup([os.dup(ours.fileno()) for ours, _ in ends], print)
    worker.tp_workers._on_worker_exit = lambda index: None  # or it would end this process
    for (_, theirs), fails in zip(ends, (False, first == "follower"), strict=True):
        threading.Thread(target=follow, args=(theirs, fails), daemon=True).start()
    with pytest.raises(PeerLost, match="no memory"):
        worker.connect(None, "group", 0, 2, lambda: False, None)
    assert not worker.tp_workers.has_error


def test_a_rank_whose_processes_lay_experts_out_otherwise_is_refused():
    own, other = Layout("aa", "Triton"), Layout("bb", "Marlin")
    worker = mock.Mock(shard_layout=own)
    worker.tp_workers.collect_results.side_effect = [[own, own], [own, other]]
    assert TPDriverWorker.get_layout(worker) == own
    with pytest.raises(ConfigError, match="one has Triton, and another Marlin: give it GPUs of one kind"):
        TPDriverWorker.get_layout(worker)
