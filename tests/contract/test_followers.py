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
from elastic_daemon.rank import following
from elastic_daemon.rank import process as rank_process
from elastic_daemon.rank.core import ElasticEngineCore
from elastic_daemon.rank.failure import Failure
from elastic_daemon.rank.followers import (
    Alive,
    BreakFree,
    Do,
    Done,
    Faulted,
    Followers,
    Order,
    Ping,
    Pong,
    Reading,
    Run,
    Word,
)
from elastic_daemon.rank.following import Follower
from elastic_daemon.rank.leading import LeadingExecutor, LeadingWorker
from elastic_daemon.rank.worker import ElasticWorker
from elastic_daemon.vllm_compat.rank_plan import RankPlan, give_plan, rank_plan
from tests.contract.group_ranks import SPAWN
from tests.contract.watchdog_daemon import until
from watchdog.heartbeat.layout import Phase, ProcessState
from watchdog.heartbeat.process import rank_state, start_time

pytestmark = pytest.mark.contract

PATIENCE_S = 120
"""The first process imports vLLM."""


class Notes:
    """Takes the place of a worker. A step that is told to wait says so, and waits for its peers until it is freed."""

    def __init__(self, say: Callable[[Word], None]) -> None:
        self.done: list[str] = []
        self._say = say
        self._freed = threading.Event()

    def step(self, name: str, waits: bool = False) -> None:
        self.done.append(name)
        if waits:
            self._say(Pong())
            self._freed.wait()
            raise PeerLost("the group was aborted")

    def wrong_slots(self, piece):
        raise RuntimeError("can't start new thread")

    def abort(self) -> int:
        self._freed.set()
        return 0

    def leave_group(self, keep_requests) -> None:
        self.done.append("left")


class NotingFollower(Follower):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection, (0, 1), None)
        self._worker: Any = Notes(self.say)

    def _carry_out(self, order: Run | Do) -> Any:
        if isinstance(order, Run):
            return self._worker.step(*order.arguments)
        return super()._carry_out(order)

    def done(self) -> list[str]:
        done: list[str] = self._worker.done
        return done

    def lose_patience(self) -> None:
        following.HANGS_S = 0

    def lose_threads(self) -> None:
        self._worker.abort = mock.Mock(side_effect=RuntimeError("can't start new thread"))

    def lose_a_peer(self) -> None:
        raise PeerLost("nobody is there")


def _follow(connection: Connection) -> None:
    NotingFollower(connection).follow()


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


def tell(follower: Connection, *orders: Order) -> None:
    for order in orders:
        follower.send_bytes(pickle.dumps(order))


def hear(follower: Connection) -> Any:
    assert follower.poll(PATIENCE_S)
    return follower.recv()


def step(name: str, waits: bool = False) -> Run:
    return Run("execute_model", (name, waits), {})


@pytest.mark.slow
@pytest.mark.ci
def test_steps_that_were_ordered_before_a_fence_are_void(follower: Connection) -> None:
    tell(follower, step("first"), step("second", waits=True), step("third"), Do("compare", ([[1]],)))
    assert isinstance(hear(follower), Pong)
    tell(follower, BreakFree())
    tell(follower, step("built on a void one"), Do("leave"), step("of the next epoch"), Do("done", answered=True))
    assert hear(follower).result == ["first", "second", "left", "of the next epoch"]


def test_a_follower_says_whether_it_has_ended_all_steps(follower):
    tell(follower, step("whole"), Do("end_steps", answered=True))
    assert hear(follower).result is True
    tell(follower, step("cut", waits=True), Do("end_steps", answered=True))
    assert isinstance(hear(follower), Pong)
    tell(follower, BreakFree())
    assert hear(follower).result is False


def test_who_waits_for_long_asks_for_a_fence_and_goes_on(follower: Connection) -> None:
    """On GPUs all followers of all ranks do so when one GPU hangs: none may end its rank for that."""
    tell(follower, Do("lose_patience"), step("long", waits=True))
    assert isinstance(hear(follower), Pong)
    tell(follower, Ping())
    assert [type(hear(follower)) for _ in range(2)] == [Pong, Faulted]
    tell(follower, BreakFree(), Do("leave"), Do("done", answered=True))
    assert hear(follower).result == ["long", "left"]


def test_errors_of_peers_are_answered(follower: Connection) -> None:
    tell(follower, Do("lose_a_peer", answered=True), Ping())
    heard = [hear(follower), hear(follower)]
    assert any(isinstance(word, Pong) for word in heard)
    assert any(isinstance(word, Done) and isinstance(word.error, PeerLost) for word in heard)


def test_a_verification_that_fails_ends_no_follower(follower):
    tell(follower, Do("wrong_slots", (0,), answered=True))
    assert str(hear(follower).error) == "RuntimeError: can't start new thread"


def test_a_follower_that_cannot_break_free_says_why(follower: Connection) -> None:
    tell(follower, Do("lose_threads", answered=True))
    assert hear(follower) == Done(None)
    tell(follower, BreakFree())
    assert hear(follower) == Failure("RuntimeError: can't start new thread", by_device=False)


def _lead() -> None:
    """A core, which would end with its followers: so it has a process of its own."""
    pairs = [SPAWN.Pipe() for _ in range(2)]
    (_, first), (_, second) = pairs
    followers = Followers([ours.fileno() for ours, _ in pairs], print)
    first.send_bytes(pickle.dumps(Done(error=ConfigError("not with this model"))))
    second.send_bytes(pickle.dumps(Done(1)))
    with pytest.raises(ConfigError, match="not with this model"):
        followers.ask("column")
    progress = []
    followers.on_progress = lambda: progress.append(True)
    for answer, connection in enumerate((first, second)):
        assert connection.recv() == Do("column", answered=True)
        connection.send_bytes(pickle.dumps(Reading()))
        connection.send_bytes(pickle.dumps(Done(answer)))
    assert followers.answers() == [0, 1]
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
        (signal.SIGUSR2, Failure("process ended: killed by SIGUSR2", by_device=False, shard=1)),
        (signal.SIGALRM, Failure("process ended: killed by SIGALRM", by_device=True, shard=1)),
        (Failure(ECC, by_device=True), Failure(ECC, by_device=True, shard=1)),
    ],
)
def test_a_core_ends_as_its_follower_has(end: signal.Signals | Failure, told: Failure | None) -> None:
    """Requests of a rank that was killed are no suspects, and a GPU that fails is named."""
    (ours, theirs), (hearing, telling) = SPAWN.Pipe(), SPAWN.Pipe()
    core = SPAWN.Process(target=_wait_with, args=(ours, telling))
    core.start()
    ours.close()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[theirs.fileno()]) as follower:
        theirs.send(Alive(follower.pid, None))
        if isinstance(end, Failure):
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
    Followers([connection.fileno()], supervisor.send)
    threading.Event().wait()


def test_the_watchdog_sees_that_a_follower_compiles():
    name, pulse, seen = following.OWN_NAME.read_bytes(), following.Pulse(), []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as core:
        core.stdin.write(b"\n")
        core.stdout.readline()  # it has been loaded
        for phase in (Phase.COMPILING, Phase.IDLE):
            pulse.set_phase(phase)
            seen.append(rank_state(core.pid, start_time(core.pid), [os.getpid()]))
    assert seen == [ProcessState.COMPILING, ProcessState.RUNNING]
    assert following.OWN_NAME.read_bytes() == name


def test_a_follower_says_that_it_gets_on_with_its_weights(monkeypatch):
    monkeypatch.setattr(Follower, "_listen", lambda _: None)
    monkeypatch.setattr(rank_process, "READING_S", 0.0)
    monkeypatch.setattr(following, "LocalExecutor", lambda config: rank_plan(config).on_read() or 1 / 0)
    (ours, theirs), config = SPAWN.Pipe(), mock.Mock(additional_config={})
    give_plan(config, RankPlan(0, (0,), 4, ""))
    with pytest.raises(ZeroDivisionError):  # after the first tensor
        Follower(theirs, (0, 1), None).build(config)
    assert ours.poll()
    assert ours.recv() == Reading()


def test_a_rank_reads_its_weights_for_as_long_as_a_follower_does(monkeypatch):
    monkeypatch.setattr(ElasticEngineCore, "_initialize_kv_caches", lambda *_: None)
    monkeypatch.setattr(rank_process, "Compilers", mock.Mock())
    core, said = object.__new__(rank_process.StartingCore), []
    core._identity, core._page, core._control = (0, 1), None, mock.Mock(send=said.append)
    core.plan = RankPlan(0, (0,), 4, "", on_read=lambda: said.append(RankReading(0, 1)))
    core.model_executor = object.__new__(LeadingExecutor)
    followers = core.model_executor.followers = mock.Mock()
    followers.ask = lambda name: followers.on_progress() or getattr(Follower, name)(None)
    core._initialize_kv_caches(None)
    assert said == [RankReading(0, 1), RankLoaded(0, 1)]


def test_tokens_of_a_void_step_may_differ_and_no_others(monkeypatch):
    monkeypatch.setattr(Follower, "_listen", lambda _: None)
    word = [3]
    follower = Follower(None, (0, 1), None, lambda: word[0])
    follower._worker = follower._store = follower._is_void = mock.Mock()
    for _ in range(2):
        follower.connect("group", 0, 2)
        follower._sampled = [[5]]
        with pytest.raises(RuntimeError, match="this process sampled"):
            follower.compare([[20]])
        word[0] += 1
        follower.compare([[20]])


def test_the_groups_of_a_follower_are_void_by_the_fence_word_before_its_core_says_so(monkeypatch):
    monkeypatch.setattr(Follower, "_listen", lambda _: None)
    word = [3]
    follower = Follower(None, (0, 1), None, lambda: word[0])
    follower._worker, follower._store, follower._is_void = mock.Mock(), mock.Mock(), lambda: False
    follower.connect("group", 0, 2)
    is_void = follower._worker.connect.call_args.args[4]
    assert not is_void()
    word[0] += 1
    assert is_void()


@pytest.mark.parametrize("first", ["core", "follower"])
def test_a_rank_says_at_once_why_one_of_its_processes_cannot_connect(monkeypatch, first):
    ends = [SPAWN.Pipe() for _ in range(2)]

    def follow(end, fails):
        while not fails and not isinstance(pickle.loads(end.recv_bytes()), BreakFree):
            pass
        end.send(Done(error=PeerLost("no memory" if fails else "the group is void")))

    def meet(_, store, prefix, position, members, is_void, page):
        if first == "core":
            raise PeerLost("no memory")
        until(is_void, "an end of the meeting", PATIENCE_S)
        raise PeerLost("the group is void")

    monkeypatch.setattr(ElasticWorker, "connect", meet, raising=False)
    worker = object.__new__(LeadingWorker)
    worker.followers = Followers([os.dup(ours.fileno()) for ours, _ in ends], print)
    worker.followers._has_ended = lambda index: None  # or it would end this process
    for (_, theirs), fails in zip(ends, (False, first == "follower"), strict=True):
        threading.Thread(target=follow, args=(theirs, fails), daemon=True).start()
    with pytest.raises(PeerLost, match="no memory"):
        worker.connect(None, "group", 0, 2, lambda: False, None)
    assert not worker.followers.one_has_failed


def test_a_rank_whose_processes_lay_experts_out_otherwise_is_refused():
    own, other = Layout("aa", "Triton"), Layout("bb", "Marlin")
    worker = mock.Mock(own_layout=own)
    worker.followers.answers.side_effect = [[own, own], [own, other]]
    assert LeadingWorker.layout(worker) == own
    with pytest.raises(ConfigError, match="one has Triton, and another Marlin: give it GPUs of one kind"):
        LeadingWorker.layout(worker)
