"""Executor and worker of a rank's core where the rank has several processes: what they do, the followers do too."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import numpy as np
from torch.distributed import Store
from vllm.config import VllmConfig
from vllm.v1.core.sched.output import GrammarOutput
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.controller.protocol import Layout
from elastic_daemon.errors import ConfigError, PeerLost
from elastic_daemon.host.expert_copies import HostCopies
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.expert_slots import SlotContent
from elastic_daemon.rank.experts.respread import Moved, Mover
from elastic_daemon.rank.experts.tiers import Loaded, TierLoad
from elastic_daemon.rank.followers import Do, Followers, Run
from elastic_daemon.rank.groups.epoch_groups import EpochConnections
from elastic_daemon.rank.heartbeat import Page
from elastic_daemon.rank.moved_blocks import MovedBlocks
from elastic_daemon.rank.worker import ElasticWorker, executor_worker
from elastic_daemon.vllm_compat.offloading import ElasticOffloadingConnector
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, rank_plan
from elastic_daemon.wire.rank_messages import Rendezvous


class LeadingExecutor(LocalExecutor):
    """Has the followers call each method of vLLM's worker that it calls."""

    def __init__(self, vllm_config: VllmConfig) -> None:
        plan = rank_plan(vllm_config)
        self.followers = Followers(plan.followers, plan.on_failure)
        self._moved: MovedBlocks | None = None
        super().__init__(vllm_config)
        worker = executor_worker(self)
        assert isinstance(worker, LeadingWorker)
        worker.followers = self.followers

    def collective_rpc(
        self,
        method: str | Callable[..., Any],
        timeout: float | None = None,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
        non_block: bool = False,
        single_value: bool = False,
    ) -> Any:
        assert isinstance(method, str), "followers know methods by name"
        self.followers.tell(Run(method, args, kwargs or {}))
        result = super().collective_rpc(method, timeout, args, kwargs, non_block, single_value)
        if self._moved is None or not isinstance(output := result.result() if non_block else result, ModelRunnerOutput):
            return result
        together: Future[ModelRunnerOutput] = Future()
        together.set_result(self._moved.of_all(output))
        return together if non_block else together.result()

    def init_kv_output_aggregator(self, connector: ElasticOffloadingConnector) -> None:
        """Called by vLLM with the scheduler's half of the connector, if there is one."""
        self._moved = MovedBlocks(self.followers)
        connector.drop_elsewhere = self._moved.drop

    def determine_available_memory(self) -> list[int]:
        """For the KV cache, which has as many blocks in each process: where there is least."""
        self.followers.start("available_memory")
        own = executor_worker(self).determine_available_memory()
        return [min(own, *self.followers.answers())]

    def sample_tokens(self, grammar_output: GrammarOutput | None, non_block: bool = False) -> Any:
        """All processes of a rank sample for themselves, and have to come to the same tokens: the next step builds on
        them. So the followers compare theirs."""
        output = super().sample_tokens(grammar_output, non_block)
        sampled = output.result() if isinstance(output, Future) else output
        self.followers.tell(Do("compare", (sampled.sampled_token_ids,)))
        return output


class LeadingMover:
    """Moves experts as the core's own `ElasticEplbState` does, together with the followers."""

    def __init__(self, own: ElasticEplbState, followers: Followers) -> None:
        self._own = own
        self._followers = followers

    @property
    def postponed(self) -> bool:
        return self._own.postponed

    @postponed.setter
    def postponed(self, postponed: bool) -> None:
        self._followers.tell(Do("postpone", (postponed,)))
        self._own.postponed = postponed

    def layers_unlike(self, table: IntArray) -> tuple[int, ...]:
        return self._own.layers_unlike(table)

    def aim(self, table: IntArray) -> None:
        self._followers.tell(Do("aim", (table,)))
        self._own.aim(table)

    def move(self, layers: tuple[int, ...]) -> Moved:
        self._followers.tell(Do("move", (layers,)))
        return self._own.move(layers)

    def forget_load(self) -> None:
        self._followers.tell(Do("forget_load"))
        self._own.forget_load()


class LeadingWorker(ElasticWorker):
    """The core's worker. Where it speaks of the rank, the followers' parts are in it."""

    followers: Followers

    @property
    def mover(self) -> Mover:
        return LeadingMover(self.model_runner.eplb_state, self.followers)

    @contextlib.contextmanager
    def rehearsal(self) -> Iterator[None]:
        self.followers.tell(Do("begin_rehearsal"))
        try:
            with super().rehearsal():
                yield
        finally:
            self.followers.tell(Do("end_rehearsal"))

    def prove_step(self) -> None:
        self.followers.start("prove_step")
        super().prove_step()
        self.followers.answers()

    def column(self) -> IntArray:
        self.followers.start("column")
        return np.concatenate([self.own_column(), *self.followers.answers()], axis=1)

    def layout(self) -> Layout | None:
        """Raises ConfigError where its processes could not exchange tokens or experts."""
        self.followers.start("layout")
        own = self.own_layout
        for other in self.followers.answers():
            if own is not None and other.digest != own.digest:
                raise ConfigError(
                    f"the expert kernels of this rank's processes do not fit: one has {own.kernels}, and another "
                    f"{other.kernels}: give it GPUs of one kind"
                )
        return own

    def wrong_slots(self, piece: int) -> list[SlotContent] | None:
        self.followers.start("wrong_slots", piece)
        try:
            own = super().wrong_slots(piece)
        finally:  # the rank goes on after an error, and these would pass for the answers to the next order
            theirs = self.followers.answers()
        parts = [own or [], *theirs]
        if own is None:
            return None
        size = rank_plan(self.vllm_config).own_slots
        return [replace(one, slot=part * size + one.slot) for part, wrong in enumerate(parts) for one in wrong]

    def load(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> Loaded:
        size = rank_plan(self.vllm_config).own_slots
        parts: list[list[SlotLoad]] = [[] for _ in range(1 + len(self.followers))]
        for one in loads:
            parts[one.slot // size].append(one._replace(slot=one.slot % size))
        self.followers.start_each("load", parts[1:])
        own = super().load(parts[0], copies)
        return _together([own, *self.followers.answers()])

    def own_to_store(self, epoch: int, experts: Iterable[tuple[int, int, int]]) -> Iterable[tuple[int, int, int]]:
        size = rank_plan(self.vllm_config).own_slots
        parts: list[list[tuple[int, int, int]]] = [[] for _ in range(1 + len(self.followers))]
        for layer, slot, expert in experts:
            parts[slot // size].append((layer, slot % size, expert))
        self.followers.tell_each("store", [(epoch, tuple(part)) for part in parts[1:]])
        return parts[0]

    def log_from(self, level: str) -> None:
        self.followers.tell(Do("log_from", (level,)))
        super().log_from(level)

    def meet_at(self, place: Rendezvous) -> None:
        self.followers.tell(Do("meet_at", (place,)))

    def connect(
        self, store: Store, prefix: str, position: int, members: int, is_void: Callable[[], bool], page: Page
    ) -> EpochConnections:
        self.followers.start("connect", prefix, position, members)
        connections, error = None, None

        def is_in_vain() -> bool:
            """All ranks would wait for a follower that has given up, until the deadline."""
            return is_void() or self.followers.one_has_failed

        try:
            connections = super().connect(store, prefix, position, members, is_in_vain, page)
        except PeerLost as caught:
            error = None if self.followers.one_has_failed else caught  # the first error says why
            self.followers.break_free()
        try:
            self.followers.answers()
        except PeerLost as caught:
            error = error or caught
        if error is not None:
            if connections is not None:
                connections.close()
            raise error
        assert connections is not None
        return connections

    def join_group(
        self, connections: EpochConnections, placement: Placement, hosts: Sequence[int] = (), tokens: Load | None = None
    ) -> None:
        self.followers.tell(Do("join", (placement, hosts, tokens, self.random_state)))
        super().join_group(connections, placement, hosts, tokens)

    def forget_requests(self) -> None:
        self.followers.tell(Do("forget_requests"))
        super().forget_requests()

    def end_steps(self) -> bool:
        return all(self.followers.ask("end_steps"))

    def leave_group(self, keep_requests: bool = False) -> None:
        self.followers.break_free()  # the fence may have been seen before it was heard
        self.followers.tell(Do("leave", (keep_requests,)))
        super().leave_group(keep_requests)

    def abort(self) -> int:
        self.followers.break_free()
        return super().abort()

    def release(self) -> None:
        self.followers.tell(Do("release"))
        super().release()


def _together(parts: list[Loaded]) -> Loaded:
    """They load at the same time."""
    sources = {source for part in parts for source in part.tiers}
    tiers = {source: [part.tiers[source] for part in parts if source in part.tiers] for source in sources}
    return Loaded(
        {
            source: TierLoad(sum(one.bytes for one in loads), max(one.seconds for one in loads))
            for source, loads in tiers.items()
        },
        tuple(missing for part in parts for missing in part.unusable),
    )
