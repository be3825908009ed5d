"""The front end's side of the engines: routes requests to ranks and survives any rank's death.

What it has done to the requests to follow a change of the group.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import structlog
from msgspec.structs import replace
from vllm.config import VllmConfig
from vllm.utils import length_from_prompt_token_ids_or_embeds
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest, EngineCoreRequestType
from vllm.v1.metrics.stats import SchedulerStats

from elastic_daemon.frontend.engine.base_client import decode_ready_response
from elastic_daemon.frontend.engine.zmq_client import ZmqEngineClient
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.availability import describe_send_failure
from elastic_daemon.frontend.requests.disaggregated import RemotePrefillGuard
from elastic_daemon.frontend.requests.ledger import Ledger, LedgerEntry, MigrationSummary
from elastic_daemon.frontend.requests.rebalance import (
    MAX_MOVES_PER_PASS,
    DrainState,
    RequestMove,
    migrate_from_draining,
    rebalance_waiting,
    update_drain,
)
from elastic_daemon.frontend.requests.routing import RankCapacity
from elastic_daemon.frontend.requests.validation import wrap_seed
from elastic_daemon.telemetry.trace_settings import ABORTED, GIVEN_UP, MOVED, RANK_LOST, REBALANCED
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_transfer.connectors import safe_lease_s, uses_remote_kv
from elastic_daemon.vllm_compat.multimodal import get_placeholder_token_ids
from elastic_daemon.vllm_compat.resume_request import (
    has_remote_blocks,
    make_resume_params,
    strip_prefill_results,
    strip_resume_tokens,
    without_remote_blocks,
)
from elastic_daemon.wire.frontend_messages import Membership


@dataclass(frozen=True)
class MembershipResult:
    """What a change of membership has done to the requests in flight.

    `handover`: once for each epoch, when it first serves. `moved`: how many were moved off each draining rank, now that
    it has none left and gets none; None if nothing drains, or nobody could take them. `given_up`, and
    `crash_culprits`, which end ranks: their clients are to be told. `unfinished`: more could be moved at once.
    """

    migration: MigrationSummary | None = None
    drained_by_rank: dict[int, int] | None = None
    given_up: tuple[str, ...] = ()
    crash_culprits: tuple[str, ...] = ()
    has_more_moves: bool = False


log = structlog.get_logger(__name__)


class ElasticClient(ZmqEngineClient):
    """An engine client whose set of engines changes while requests are in flight."""

    def __init__(self, config: VllmConfig, input_address: str, output_address: str, hold_timeout_s: float) -> None:
        super().__init__(config, input_address, output_address, hold_timeout_s)
        self.send_failures: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        """Requests that no rank will answer, each with the reason. Their clients wait until somebody ends them."""
        self._served_epoch = 0
        self._pending_migration = MigrationSummary(0, (), ())
        self._early_exits: dict[int, bool] = {}
        """Of ranks that are still in the group here: whether they have crashed, as they have ended."""
        self._drain: DrainState | None = None
        self._num_moves = 0
        self.ledger: Ledger[EngineCoreRequest] = Ledger()
        self.ignore_rank_header = False
        transfer = config.kv_transfer_config
        self._remote_prefill: RemotePrefillGuard | None = None
        if uses_remote_kv(transfer):
            tokens = get_placeholder_token_ids(config.model_config.hf_config)
            self._remote_prefill = RemotePrefillGuard(
                safe_lease_s(transfer), is_producer=transfer.is_kv_producer, placeholder_ids=tokens
            )

    @property
    def in_flight(self) -> int:
        return len(self.ledger) + self.availability.num_held

    @property
    def num_held(self) -> int:
        return super().num_held + len(self.ledger) - len(self.ledger.attempts)

    @property
    def load(self) -> GroupLoad:
        burdens = [self.ledger.loads[incarnation] for incarnation in self._membership.ranks]
        waiting = self.num_held + sum(max(burden.requests - burden.running, 0) for burden in burdens)
        return GroupLoad(
            waiting, sum(burden.kv_cache_usage for burden in burdens if burden.requests) / max(len(burdens), 1)
        )

    def in_flight_by_rank(self) -> dict[int, int]:
        return {rank: self.ledger.count_owned(incarnation) for incarnation, rank in self._membership.ranks.items()}

    async def apply_membership(self, membership: Membership) -> MembershipResult:
        """Follow a change of the group, or of who drains in it."""
        if membership.epoch < self._membership.epoch:
            return MembershipResult()
        gone = self._membership.ranks.keys() - membership.ranks.keys()
        for incarnation in gone:
            self._publish_idle_stats(self._membership.ranks[incarnation])
        for incarnation in membership.ranks.keys() - self._membership.ranks.keys():
            self.ledger.loads[incarnation].capacity = _parse_capacity(
                membership.ready_responses[incarnation], self.vllm_config
            )
        self._set_membership(membership)
        given_up, crashed_on = self._on_ranks_lost(gone) if gone else ((), ())
        if not membership.serving:
            return MembershipResult(given_up=given_up, crash_culprits=crashed_on)
        begins = membership.epoch != self._served_epoch
        if begins:
            self._served_epoch = membership.epoch
            self._reset_waves(membership.epoch)
            self.observer.on_interruption(self.ledger.on_group_change())
        self._drain = update_drain(self._drain, membership, time.monotonic(), immediate=begins)
        moved = self._continue_drain()
        self._reassign_orphans()
        self.availability.start_serving()
        return MembershipResult(self._pop_migration() if begins else None, moved, given_up, crashed_on)

    def _publish_idle_stats(self, rank: int) -> None:
        """vLLM's gauges would say for ever what the rank last did."""
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=SchedulerStats()))

    def _publish_paused_stats(self, incarnation: int) -> None:
        """It has fewer requests, and will not say so before it serves again."""
        burden = self.ledger.loads[incarnation]
        running = min(burden.running, burden.requests)
        stats = SchedulerStats(
            num_running_reqs=running,
            num_waiting_reqs=burden.requests - running,
            kv_cache_usage=burden.kv_cache_usage if running else 0.0,
        )
        rank = self._membership.ranks[incarnation]
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=stats))

    def _on_ranks_lost(self, incarnations: set[int]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns the requests that are given up, and those that ranks are known to have crashed on."""
        handover = self.ledger.orphan_requests(incarnations)
        crashed_on = self._apply_early_exits(incarnations)
        self.observer.on_requests_end(handover.given_up + crashed_on, GIVEN_UP)
        self.observer.on_attempts_end(handover.moved, RANK_LOST)
        before = self._pending_migration
        self._pending_migration = MigrationSummary(
            0, before.replayed + handover.replayed, before.restarted + handover.restarted
        )
        return handover.given_up, crashed_on

    def _pop_migration(self) -> MigrationSummary:
        """Without the requests that have ended while they waited for a rank."""
        handover, self._pending_migration = self._pending_migration, MigrationSummary(0, (), ())
        replayed, restarted = (
            tuple(request_id for request_id in moved if request_id in self.ledger)
            for moved in (handover.replayed, handover.restarted)
        )
        return MigrationSummary(len(self.ledger) - len(replayed) - len(restarted), replayed, restarted)

    def rebalance(self) -> MembershipResult:
        """Move requests to ranks that have got room. To be called now and then."""
        if not self.availability.is_serving():
            return MembershipResult()
        before, moved = self._num_moves, self._continue_drain()
        if self.ledger.has_orphans:
            self._reassign_orphans()
        self._execute_moves(rebalance_waiting(self.ledger, self._membership.target_ranks), REBALANCED)
        return MembershipResult(drained_by_rank=moved, has_more_moves=self._num_moves - before >= MAX_MOVES_PER_PASS)

    def _continue_drain(self) -> dict[int, int] | None:
        """Take requests away from draining ranks, which stop computing them. Returns how many, by rank, when they have
        none left."""
        drain, membership = self._drain, self._membership
        if drain is None:
            return None
        if patient := time.monotonic() < drain.deadline:
            moves = migrate_from_draining(self.ledger, membership.draining, membership.target_ranks)
            drain.moved.update(move.previous_owner for move in moves)
            self.observer.on_interruption(self.ledger.last_token_times(move.request_id for move in moves))
            self._execute_moves(moves, MOVED)
        for incarnation in membership.draining:
            if attempts := self.ledger.withdraw(incarnation, keep_decoding=patient):
                self.observer.on_attempts_end(self.ledger.orphans(), MOVED)
                self._abort_in_background(list(attempts), incarnation)
                drain.moved[incarnation] += len(attempts)
        if any(map(self.ledger.count_owned, membership.draining)):
            return None
        self._drain = None
        return {membership.ranks[incarnation]: drain.moved[incarnation] for incarnation in membership.draining}

    def _execute_moves(self, moves: Sequence[RequestMove], reason: str) -> None:
        self._num_moves += len(moves)
        request_ids, dropped = [move.request_id for move in moves], defaultdict(list)
        for move in moves:
            dropped[move.previous_owner].append(move.attempt_id)
        for incarnation, attempts in dropped.items():
            self._abort_in_background(attempts, incarnation)
        self.observer.on_attempts_end(request_ids, reason)
        self._send_attempts(request_ids)

    def _reassign_orphans(self) -> None:
        self.observer.on_interruption(self.ledger.last_token_times(self.ledger.orphans()))
        self._readmit_orphans()

    def _readmit_orphans(self) -> None:
        """Send requests that wait for an owner to one, as far as they may run now."""
        self._send_attempts(self.ledger.assign_orphans(self._membership.target_ranks))

    def _send_attempts(self, request_ids: Sequence[str]) -> None:
        for request_id in request_ids:
            entry = self.ledger.get(request_id)
            assert entry is not None and entry.owner is not None
            rank, tokens = self._membership.ranks[entry.owner], len(entry.output_token_ids)
            self._trace_attempt(request_id, entry.request, entry.owner, tokens)
            log.info("request_readmitted", request=request_id, rank=rank, tokens=tokens, suspect=entry.crashes > 0)
            # The next change of membership must not wait for an engine that is dying just now.
            self._background_tasks.spawn(self._submit_attempt(request_id, _build_attempt(entry), entry.owner))

    def _apply_early_exits(self, incarnations: set[int]) -> tuple[str, ...]:
        """How they ended may be known before the group changes. Returns the requests that they crashed on."""
        words = {
            incarnation: self._early_exits.pop(incarnation) for incarnation in incarnations & self._early_exits.keys()
        }
        culprits = [self.ledger.attribute_crash(incarnation, crashed) for incarnation, crashed in words.items()]
        found = tuple(culprit for culprit in culprits if culprit is not None)
        for request_id in found:
            self.ledger.remove(request_id)
        return found

    def on_rank_exit(self, incarnation: int, crashed: bool) -> str | None:
        """It is known how a dead rank ended. Returns the request that is to be ended for it, if there is one."""
        if incarnation in self._membership.ranks:
            self._early_exits[incarnation] = crashed
            return None
        culprit = self.ledger.attribute_crash(incarnation, crashed)
        if culprit is None:
            self._retry_orphans()
        return culprit

    def _retry_orphans(self) -> None:
        """Suspects may wait for others to end, or to get a token."""
        if self.ledger.has_orphans and self.availability.is_serving():
            self._readmit_orphans()

    async def _add_request(self, request: EngineCoreRequest) -> None:
        request.client_index = self.client_index
        strip_resume_tokens(request.sampling_params)
        wrap_seed(request.sampling_params)
        if request.abort_immediately:
            return await self._free_remote_blocks(request)
        if self._remote_prefill is not None:
            self._remote_prefill.validate(request)
        await self._queue_until_serving(request.request_id)
        prompt = length_from_prompt_token_ids_or_embeds(request.prompt_token_ids, request.prompt_embeds)
        named = self._requested_owner(request)
        adapter = 0 if request.lora_request is None else request.lora_request.lora_int_id
        owner = (
            self.ledger.loads.pick_least_loaded(self._membership.target_ranks, prompt, lora_id=adapter)
            if named is None
            else named
        )
        stays = named is not None or has_remote_blocks(request.sampling_params)
        priority = request.priority if self.vllm_config.scheduler_config.policy == "priority" else 0
        self.ledger.admit(request.request_id, request, owner, prompt, stays, priority, adapter)
        self._trace_attempt(request.request_id, request, owner, 0)
        await self._submit_attempt(request.request_id, request, owner)

    def _requested_owner(self, request: EngineCoreRequest) -> int | None:
        """A router may name the rank that has the prompt in its cache. It need not know which ranks serve."""
        if request.data_parallel_rank is not None and not self.ignore_rank_header:
            for incarnation in self._membership.target_ranks:
                if self._membership.ranks[incarnation] == request.data_parallel_rank:
                    return incarnation
        return None

    async def _free_remote_blocks(self, request: EngineCoreRequest) -> None:
        """vLLM has refused a request, and has a rank tell another server that nobody will read what it has prefilled.
        The rank answers nothing."""
        if (
            self._remote_prefill is not None
            and self.availability.is_serving()
            and self._remote_prefill.claim_for_release(request)
        ):
            request.current_wave = self.current_wave
            owner = self.ledger.loads.pick_least_loaded(self._membership.target_ranks)
            await self._send_to_engine(EngineCoreRequestType.ADD, VLLM.to_wire_request(request), owner)

    def _trace_attempt(self, request_id: str, request: EngineCoreRequest, owner: int, tokens: int) -> None:
        self.observer.on_attempt_start(
            request_id, request, self._membership.ranks[owner], self._membership.epoch, tokens
        )

    async def _submit_attempt(self, request_id: str, attempt: EngineCoreRequest, owner: int) -> None:
        """Send one attempt, unless its request is aborted or moves on before its turn comes."""
        attempt_id = attempt.request_id
        attempt.current_wave = self.current_wave
        try:
            sent = VLLM.to_wire_request(attempt)
            await self._send_to_engine(
                EngineCoreRequestType.ADD, sent, owner, lambda: self.ledger.is_attempt_active(attempt_id)
            )
            await self._wake_engines(owner)
        except Exception as error:  # it is in the ledger by now, and nobody awaits a later attempt
            log.error("request_not_added", request=request_id, exc_info=error)
            self.send_failures.put_nowait((request_id, describe_send_failure(error)))

    async def abort_requests_async(self, request_ids: list[str]) -> None:
        for owner, owned in self._remove_requests(request_ids).items():
            await self._send_to_engine(EngineCoreRequestType.ABORT, owned, owner)

    def abort_nowait(self, request_ids: list[str]) -> None:
        """As an abort, without waiting for engines: the group may just be changing."""
        for owner, owned in self._remove_requests(request_ids).items():
            self._abort_in_background(owned, owner)

    def _remove_requests(self, request_ids: list[str]) -> dict[int, list[str]]:
        """Strike them from the ledger. Returns the attempts under way by the incarnation that makes them."""
        self.observer.on_requests_end(request_ids, ABORTED)
        by_owner: dict[int, list[str]] = {}
        for request_id in request_ids:
            entry = self.ledger.remove(request_id)
            if entry is not None and entry.owner is not None:
                by_owner.setdefault(entry.owner, []).append(entry.attempt_id)
        if not self.availability.is_serving():
            for owner in by_owner.keys() & self._membership.ranks.keys():
                self._publish_paused_stats(owner)
        self._retry_orphans()
        return by_owner

    def _on_step_outputs(self, outputs: EngineCoreOutputs, incarnation: int, rank: int) -> None:
        if (stats := outputs.scheduler_stats) is not None:
            burden = self.ledger.loads[incarnation]
            burden.running, burden.kv_cache_usage = _count_running(stats), stats.kv_cache_usage
        now = time.monotonic()  # vLLM gets times by this clock: each host has its own, and answers move between hosts
        ours = self._deliver_outputs(outputs.outputs, incarnation, now, now - outputs.timestamp)
        self._retry_orphans()
        if ours or outputs.scheduler_stats:
            told = replace(
                outputs, engine_index=rank, outputs=ours, timestamp=now, **VLLM.output_subset_fields(ours, outputs)
            )
            self.outputs_queue.put_nowait(told)

    def _deliver_outputs(
        self, outputs: list[EngineCoreOutput], incarnation: int, now: float, clock_offset_s: float
    ) -> list[EngineCoreOutput]:
        """Those that are for our clients, who know the request, not the attempt. `clock_offset_s`: the rank's clock.

        One process does this for each token of all clients, so every call counts.
        """
        attempts, traced = self.ledger.attempts, self.observer.traces is not None
        ours: list[EngineCoreOutput] = []
        unknown: list[str] = []
        for output in outputs:
            entry = attempts.get(output.request_id)
            if (
                entry is not None
                and entry.fast_path
                and entry.owner == incarnation
                and output.finish_reason is None
                and not traced
            ):
                entry.output_token_ids.fromlist(output.new_token_ids)
                entry.last_token_time = now
                output.request_id = entry.request_id
                ours.append(output)
            elif self._deliver_slow_path(output, incarnation, now, unknown):
                for event in output.events or ():  # vLLM reads the times of a request's first ones alone
                    event.timestamp += clock_offset_s
                ours.append(output)
        if unknown:  # a front end that died has left them, and a rank would compute them to their end
            self._abort_in_background(unknown, incarnation)
        return ours

    def _deliver_slow_path(
        self, output: EngineCoreOutput, incarnation: int, now: float, unknown_attempts: list[str]
    ) -> bool:
        """The same of one output with which more may change than the tokens of a request. Returns whether it is for a
        client. `unknown` gets the attempt if nobody here has made it."""
        ledger, watch = self.ledger, self.observer
        attempt_id, tokens, finished = output.request_id, output.new_token_ids, output.finished
        entry = ledger.record_tokens(attempt_id, incarnation, tokens, finished)
        if entry is None:
            if not finished and not ledger.is_attempt_active(attempt_id):
                unknown_attempts.append(attempt_id)
            return False
        if tokens:
            entry.last_token_time = now
        output.request_id = entry.request_id
        if len(entry.output_token_ids) > len(tokens):
            strip_prefill_results(output)
        else:
            watch.queue.on_first_token(entry.request_id, now)
        watch.on_output(output, now)
        return True


def _parse_capacity(ready_response: str, config: VllmConfig) -> RankCapacity | None:
    """From what a rank has said of itself, if anything."""
    if not ready_response:
        return None
    said = decode_ready_response(ready_response)
    seats = config.scheduler_config.max_num_active_seqs or said["max_num_seqs"]
    return RankCapacity(seats, said["max_num_batched_tokens"], said.get("kv_cache_size_tokens"), said["max_loras"])


def _count_running(stats: SchedulerStats) -> int:
    """Requests that load their blocks do not wait for room, and would begin again on another rank."""
    fetching = stats.num_kv_fetch_reqs_by_stage
    return stats.num_running_reqs + fetching.get("in_progress", 0) + fetching.get("completed_waiting", 0)


def _build_attempt(entry: LedgerEntry[EngineCoreRequest]) -> EngineCoreRequest:
    """The request as it goes to the owner of its current attempt, with the tokens it has as output."""
    request = copy.copy(entry.request)
    request.request_id = entry.attempt_id
    request.sampling_params = without_remote_blocks(request.sampling_params)  # the owner before may have read them
    if request.sampling_params is not None and entry.output_token_ids:
        request.sampling_params = make_resume_params(request.sampling_params, entry.output_token_ids)
    return request
