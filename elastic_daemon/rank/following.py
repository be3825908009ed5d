"""A process of a rank beside its core: a worker that does what the core's worker does, and knows no request itself.

The main thread follows orders one after the other. Another one reads them, and frees the main thread from a collective.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import queue
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import structlog
from vllm.config import VllmConfig
from vllm.envs import enable_envs_cache
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.controller.policy import PATIENCE_S
from elastic_daemon.controller.protocol import Identity, Layout, RankStored
from elastic_daemon.errors import ConfigError, ElasticError, PeerLost
from elastic_daemon.host.expert_copies import HostCopies
from elastic_daemon.host.fence_word import FenceWord
from elastic_daemon.host.stacks import show_stacks
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad
from elastic_daemon.rank.compilers import Compilers
from elastic_daemon.rank.device_errors import one_line, speaks_against_device
from elastic_daemon.rank.experts.background import open_copies
from elastic_daemon.rank.experts.expert_slots import SlotContent
from elastic_daemon.rank.experts.storing import Storing
from elastic_daemon.rank.experts.tiers import Loaded
from elastic_daemon.rank.failure import Failure
from elastic_daemon.rank.faults import hang_on_request
from elastic_daemon.rank.followers import (
    Alive,
    BreakFree,
    Do,
    Done,
    Faulted,
    Moved,
    Order,
    Ping,
    Pong,
    Reading,
    Run,
    Stored,
    Word,
    words,
)
from elastic_daemon.rank.groups.epoch_groups import EpochConnections
from elastic_daemon.rank.groups.host_group import peer_fault
from elastic_daemon.rank.groups.store_client import StoreClient
from elastic_daemon.rank.heartbeat import NoPage
from elastic_daemon.rank.locality import run_next_to
from elastic_daemon.rank.probe import answering, probe
from elastic_daemon.rank.process import CPU_NICENESS, device_of, hold_lifeline, now_and_then
from elastic_daemon.rank.step_cost import StepCost
from elastic_daemon.rank.worker import ElasticWorker, executor_worker
from elastic_daemon.telemetry.logs import bind_process, configure_logging
from elastic_daemon.vllm_compat import offloading
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, give_plan, rank_plan
from elastic_daemon.wire.rank_messages import FromRank, Rendezvous
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.process import COMPILING_NAME

log = structlog.get_logger(__name__)

HANGS_S = 30.0
"""So long the main thread may be busy with one part of a step. A collective that it waits in has parts."""

OWN_NAME = Path("/proc/self/comm")

STEPS = frozenset({"execute_model", "sample_tokens", "execute_dummy_batch"})
"""Methods of vLLM's worker that compute together with others: void once a peer is lost."""


class Pulse(NoPage):
    """When the main thread was last seen to get on."""

    def __init__(self) -> None:
        self.at = time.monotonic()
        self._name = OWN_NAME.read_bytes().removesuffix(b"\n")

    def set_phase(self, phase: Phase) -> None:
        """The watchdog sees by the name of this process that it compiles."""
        self.phase = phase
        self.beat()
        with contextlib.suppress(OSError):
            OWN_NAME.write_bytes(COMPILING_NAME if phase is Phase.COMPILING else self._name)

    def beat(self) -> None:
        self.at = time.monotonic()

    def complete(self, kind: int) -> None:
        self.beat()


class Follower:
    """Its public methods are those of `Do`."""

    def __init__(
        self, connection: Connection, identity: Identity, copies_dir: str | None, epoch: Callable[[], int] = int
    ) -> None:
        """`copies_dir`: for copies of experts in host memory, None: there are none. `epoch`: reads the fence word."""
        self._epoch, self._connected_in = epoch, 0
        self._connection = connection
        self._identity, self._copies_dir = identity, copies_dir
        self._copies: HostCopies | None = None
        self._storing: Storing | None = None
        self._lock = threading.Lock()
        self._orders: queue.SimpleQueue[tuple[Run | Do, int]] = queue.SimpleQueue()
        self._breaks = 0
        self._lost_peer = False
        self._stepping = False
        self._pulse = Pulse()
        self._cost, self._step_s = StepCost(), 0.0
        self._compilers = Compilers(self._pulse, self._pulse.beat)
        self._sampled: Any = None
        self._executor: LocalExecutor
        self._worker: ElasticWorker | None = None
        self._store: StoreClient
        self._connections: EpochConnections | None = None
        self._rehearsal: contextlib.ExitStack | None = None
        threading.Thread(target=self._listen, name="orders", daemon=True).start()

    def say(self, word: Word) -> None:
        """From any thread."""
        with self._lock:
            self._connection.send_bytes(pickle.dumps(word))

    def build(self, config: VllmConfig) -> None:
        """Load the model, from the checkpoint that the daemon serves. Raises CheckpointChanged."""
        on_read = now_and_then(lambda: self.say(Reading()))
        give_plan(config, replace(rank_plan(config), on_read=on_read))
        if (checkpoint := rank_plan(config).checkpoint) is not None:
            checkpoint.require_all()
        self._executor, self._cost = LocalExecutor(config), StepCost.of(config)
        if checkpoint is not None:
            checkpoint.require_all()
        worker = executor_worker(self._executor)
        worker.prepare_loads()
        worker.model_runner.expert_slots.on_progress = on_read
        if (copies := open_copies(self._copies_dir, worker)) is not None:
            self._copies = copies
            slots, column = worker.model_runner.expert_slots, worker.device_column
            self._storing = Storing(self._identity, slots, copies, column, self._stored, self._wake)
        self._worker = worker
        enable_envs_cache()  # as vLLM's workers do, or each layer of a step without a graph looks variables up

    def follow(self) -> None:
        """Until the core ends."""
        while True:
            order, breaks = self._orders.get()
            self._is_void: Callable[[], bool] = lambda told=breaks: self._breaks != told  # type: ignore[misc]
            together = order.method in STEPS if isinstance(order, Run) else order.name in ("aim", "move", "compare")
            if together and (self._lost_peer or self._is_void()):
                self._lost_peer = True  # what builds on it is void, too
                continue
            self._pulse.beat()
            self._stepping = together
            try:
                result = self._carry_out(order)
            except Exception as error:
                if isinstance(order, Do) and order.answered and isinstance(error, PeerLost | ConfigError):
                    self.say(Done(error=type(error)(str(error))))
                elif together and (peer_fault(error) is not None or self._is_void() or self._is_fenced()):
                    self._lose_peer(error)
                else:
                    raise  # a defect of this process, and the end of the rank
            else:
                if isinstance(order, Do) and order.answered:
                    self.say(Done(result))
            self._stepping = False
            self.stage()

    def _stored(self, report: FromRank) -> None:
        assert isinstance(report, RankStored)
        self.say(Stored(report))

    def _wake(self) -> None:
        """Go on with copies, from any thread."""
        self._orders.put((Do("stage"), self._breaks))

    def _carry_out(self, order: Run | Do) -> Any:
        if isinstance(order, Do):
            return getattr(self, order.name)(*order.arguments)
        if order.method == "execute_model" and self._cost.layers:
            self._step_s = min(PATIENCE_S, self._cost.longest_s(order.arguments[0]))
        (result,) = self._executor.collective_rpc(order.method, args=order.arguments, kwargs=order.named)
        if order.method == "sample_tokens":
            self._sampled = result.sampled_token_ids
        if isinstance(result, ModelRunnerOutput) and (moved := result.kv_connector_output) and not moved.is_empty():
            self.say(Moved(moved))
        return None

    def _lose_peer(self, error: Exception) -> None:
        traceback.clear_frames(error.__traceback__)  # they keep a broken group alive
        self._lost_peer = True
        if not (self._is_void() or self._is_fenced()):
            self.say(Faulted(str(peer_fault(error) or error).splitlines()[0][:500]))

    def _is_fenced(self) -> bool:
        """By the fence word, which rises before any process aborts. A rehearsal belongs to no epoch."""
        return self._rehearsal is None and self._epoch() > self._connected_in

    def fail(self, error: Exception, in_probe: bool = False) -> None:
        """From any thread. The core tells the supervisor, and ends."""
        log.error("follower_failed", error=one_line(error), exc_info=not isinstance(error, ElasticError))
        self.say(Failure.of(error, by_device=speaks_against_device(error, in_probe=in_probe)))

    def _listen(self) -> None:
        """Without this thread all ranks would wait for a step that this process never hears of."""
        try:
            self._take_orders()
        except ConnectionError:
            pass  # the core has ended
        except Exception as error:
            self.fail(error)
            for _ in words(self._connection):  # until the core ends: to end first would hide the reason
                pass
        finally:
            os._exit(0)

    def _take_orders(self) -> None:
        order: Order
        for order in words(self._connection):
            match order:
                case BreakFree():
                    self._breaks += 1
                    if self._worker is not None:
                        self._worker.abort()
                case Ping():
                    self.say(Pong())
                    self._tell_of_standstill()
                case _:
                    self._orders.put((order, self._breaks))

    def _tell_of_standstill(self) -> None:
        """To wait for a GPU that waits for others looks the same as to hang. The fence that follows tells them apart:
        it frees all who only wait, and a rank that does not answer it is given up."""
        waits = self._stepping and self._pulse.phase is not Phase.COMPILING
        if waits and time.monotonic() >= self._pulse.at + HANGS_S + self._step_s:
            self._pulse.beat()
            self.say(Faulted(f"a process of this rank has stood still in a step for {HANGS_S + self._step_s:.3g} s"))

    @property
    def _own(self) -> ElasticWorker:
        assert self._worker is not None
        return self._worker

    # What the core orders:

    def loaded(self) -> None:
        """The answer is all: orders are followed once the weights have been read."""

    def available_memory(self) -> int:
        return self._own.determine_available_memory()

    def begin_rehearsal(self) -> None:
        self._rehearsal = contextlib.ExitStack()
        self._rehearsal.enter_context(self._own.rehearsal())

    def end_rehearsal(self) -> None:
        assert self._rehearsal is not None
        self._rehearsal.close()
        self._rehearsal = None

    def prove_step(self) -> None:
        """Raises ConfigError."""
        self._own.prove_step()

    def column(self) -> IntArray:
        return self._own.column()

    def layout(self) -> Layout | None:
        return self._own.layout()

    def wrong_slots(self, piece: int) -> list[SlotContent] | None:
        try:
            return self._own.wrong_slots(piece)
        except Exception as error:  # it changes nothing: a lack of checkpoint, memory or threads ends no rank
            raise ConfigError(f"{type(error).__name__}: {error}") from error

    def load(self, loads: Iterable[SlotLoad]) -> Loaded:
        return self._own.load(loads, self._copies)

    def store(self, epoch: int, experts: tuple[tuple[int, int, int], ...]) -> None:
        if self._storing is not None:
            self._storing.order(epoch, experts)

    def stage(self) -> None:
        if self._storing is not None:
            self._storing.stage()

    def log_from(self, level: str) -> None:
        self._own.log_from(level)

    def meet_at(self, place: Rendezvous) -> None:
        self._store = StoreClient(place)

    def connect(self, prefix: str, position: int, members: int) -> None:
        """Raises PeerLost."""
        epoch = self._connected_in = self._epoch()
        was_told = self._is_void

        def is_void() -> bool:
            """A peer that aborts before the core has told this process may leave it rubbish for an expert."""
            return was_told() or self._epoch() > epoch

        self._connections = self._own.connect(
            self._store.store(is_void), prefix, position, members, is_void, self._pulse
        )

    def join(
        self, placement: Placement, hosts: Sequence[int], tokens: Load | None, random_state: tuple[Any, ...]
    ) -> None:
        """`random_state`: of the core. A void step may have drawn from one of them, and not from the other."""
        assert self._connections is not None
        connections, self._connections = self._connections, None
        self._own.join_group(connections, placement, hosts, tokens)
        self._lost_peer, self._sampled = False, None
        self._own.random_state = random_state
        self._compilers.watch(serves=True)

    def forget_requests(self) -> None:
        self._own.forget_requests()

    def drop_moves(self, jobs: set[int]) -> None:
        offloading.drop_moves(jobs)

    def end_steps(self) -> bool:
        return not self._lost_peer

    def leave(self, keep_requests: bool = False) -> None:
        if self._storing is not None:
            self._storing.void()
        self._own.leave_group(keep_requests)
        self._lost_peer, self._sampled = False, None

    def release(self) -> None:
        if self._connections is not None:  # the core did not get as far as to join
            self._connections.close()
            self._connections = None
        self._own.release()

    def compare(self, sampled: Any) -> None:
        """With what the core has sampled in the same step. In a rehearsal each process computes for itself.

        On a GPU a void step ends without an error, with other rubbish in each process, and perhaps before the core has
        heard of the fence.
        """
        if self._rehearsal is None and sampled != self._sampled and not self._is_fenced():
            raise RuntimeError(f"this process sampled {self._sampled}, and the core of its rank {sampled}")

    def postpone(self, postponed: bool) -> None:
        self._own.mover.postponed = postponed

    def aim(self, table: IntArray) -> None:
        self._own.mover.aim(table)

    def move(self, layers: tuple[int, ...]) -> None:
        """Raises PeerLost."""
        self._own.mover.move(layers)

    def forget_load(self) -> None:
        self._own.mover.forget_load()


def run_follower(config: VllmConfig, order: ForkRank, descriptor: int) -> None:
    """Be a follower of the core of `order` until either ends. Called in a fresh fork of the zygote."""
    show_stacks()
    hang_on_request(order.rank)
    configure_logging(order.log_level)
    if config.device_config.device_type == "cpu":
        os.nice(CPU_NICENESS)
    shard = rank_plan(config).shard
    bind_process(rank=order.rank, shard=shard)
    identity, fence = (order.rank, order.incarnation), FenceWord(Path(order.fence_word))
    follower = Follower(Connection(descriptor), identity, order.host_copies_dir, lambda: fence.epoch)
    follower.say(Alive(os.getpid(), hold_lifeline(Path(order.scratch_dir), f"{order.incarnation}-{shard}")))
    probed = False
    try:
        with answering():
            run_next_to(device_of(config), config.parallel_config)
        probe(device_of(config))
        probed = True
        follower.build(config)
        follower.follow()
    except Exception as error:
        follower.fail(error, in_probe=not probed)
        threading.Event().wait()  # for the end of the core, which tells the supervisor
