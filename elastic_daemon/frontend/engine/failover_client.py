"""The front end's engine client: it routes requests to ranks, and replays them when a rank dies or drains."""

import asyncio
import copy
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import batched

import structlog
from msgspec.structs import replace
from vllm.config import VllmConfig
from vllm.sampling_params import RequestOutputKind
from vllm.utils import length_from_prompt_token_ids_or_embeds
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest, EngineCoreRequestType, FinishReason
from vllm.v1.metrics.stats import SchedulerStats

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import DISTRUST_REASON
from elastic_daemon.frontend.engine.base_client import decode_ready_response
from elastic_daemon.frontend.engine.request_digest import digest_request
from elastic_daemon.frontend.engine.request_prefix import make_prefix_keys
from elastic_daemon.frontend.engine.zmq_client import ZmqEngineClient
from elastic_daemon.frontend.load_metrics import GroupLoad, set_cache_info, set_lora_info
from elastic_daemon.frontend.requests import distrust
from elastic_daemon.frontend.requests.availability import NotServedError, describe_send_failure
from elastic_daemon.frontend.requests.disaggregated import RemotePrefillGuard
from elastic_daemon.frontend.requests.ledger import Ledger, MigrationSummary
from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry
from elastic_daemon.frontend.requests.load_sampler import LoadSampler
from elastic_daemon.frontend.requests.non_finite import NonFiniteRetries
from elastic_daemon.frontend.requests.origin import CURRENT_ORIGIN, Origin
from elastic_daemon.frontend.requests.poison import MAX_CRASHES, MAX_DEATHS, REMEMBERED_S, CrashMemory
from elastic_daemon.frontend.requests.rebalance import (
    MAX_MOVES_PER_PASS,
    MAX_RESTORE_WAIT_S,
    DrainState,
    RequestMove,
    is_restoring_from,
    migrate_from_draining,
    rebalance_waiting,
    update_drain,
)
from elastic_daemon.frontend.requests.recent_responses import RecentResponses, to_response_id
from elastic_daemon.frontend.requests.routing import RankCapacity
from elastic_daemon.frontend.requests.validation import wrap_seed
from elastic_daemon.node.kv_pool.limits import MIN_TOKENS
from elastic_daemon.telemetry.exposition import MetricFamily
from elastic_daemon.telemetry.trace_settings import ABORTED, GIVEN_UP, MOVED, NON_FINITE, RANK_LOST, REBALANCED
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.multimodal import get_placeholder_token_ids
from elastic_daemon.vllm_compat.kv_transfer.connectors import safe_lease_s, uses_remote_kv
from elastic_daemon.vllm_compat.requests.packed_prompt import HASHES_KEY, pack_prompt, with_extra_bytes
from elastic_daemon.vllm_compat.requests.request_group import get_group
from elastic_daemon.vllm_compat.requests.resume_request import (
    get_rank_hint,
    get_resume_tokens,
    has_remote_blocks,
    make_resume_params,
    strip_prefill_results,
    wants_prompt_logprobs,
    with_admission_epoch,
    with_lease_age,
    without_cached_blocks,
    without_remote_blocks,
)
from elastic_daemon.wire.engine_ids import NON_FINITE_LOGITS
from elastic_daemon.wire.frontend_messages import ListResponses, Membership, ResponsesListed

log = structlog.get_logger(__name__)

MIN_STALL_TIMEOUT_S = 5.0
"""A short hold timeout must not fail a long step."""
MAX_LISTED_RESPONSES = 100
REQUESTS_PER_LOG_LINE = 128
REPEATED_CULPRIT_REASON = f"the same request has crashed ranks within the last {REMEMBERED_S / 60:g} minutes"


@dataclass(frozen=True)
class MembershipResult:
    """The effect of a membership change or a rebalancing pass on the requests in flight."""

    migration: MigrationSummary | None = None
    """Set once per epoch, when it first serves."""
    drained_by_rank: dict[int, int] | None = None
    """The number of requests moved off each draining rank. Set when the drain completes."""
    given_up: tuple[str, ...] = ()
    """Requests that lost too many ranks. The caller must fail these and the `crash_culprits`."""
    crash_culprits: tuple[str, ...] = ()
    has_more_moves: bool = False
    paused_s: float = field(default=0.0, compare=False)
    """With `migration`: how long requests have waited since the last step before the group changed."""


class ElasticClient(ZmqEngineClient):
    """An engine client whose set of engines changes while requests are in flight."""

    def __init__(self, config: VllmConfig, input_address: str, output_address: str, hold_timeout_s: float) -> None:
        super().__init__(config, input_address, output_address, hold_timeout_s)
        self.failures: asyncio.Queue[tuple[str, str, HTTPStatus]] = asyncio.Queue()
        """(request id, reason, status) of requests that cannot go on, which the consumer must fail."""
        self._crash_memory = CrashMemory()
        self._served_epoch = 0
        self._progress_at, self._is_saturated = time.monotonic(), False
        self._marked_at = self._regrouped_at = 0.0
        self._paused_at: float | None = None
        self.num_delivered_tokens = 0
        self._pending_migration = MigrationSummary(0, (), ())
        self._early_exits: dict[int, bool] = {}
        """Whether each rank crashed, for exits reported before the membership without that rank."""
        self._drain: DrainState | None = None
        self._num_moves = 0
        self.ledger: Ledger[EngineCoreRequest] = Ledger(MIN_TOKENS, on_removed=self._remember_request)
        self._recent_responses = RecentResponses(time.monotonic())
        self.non_finite = NonFiniteRetries(self.ledger, last_serial=time.monotonic_ns() // 1000)
        self._load_sampler = LoadSampler(self.ledger, lambda request: time.monotonic() - request.arrival_time)
        self.ignore_rank_header = False
        transfer = config.kv_transfer_config
        self._remote_prefill: RemotePrefillGuard | None = None
        if uses_remote_kv(transfer):
            placeholder_ids = get_placeholder_token_ids(config.model_config.hf_config)
            self._remote_prefill = RemotePrefillGuard(
                safe_lease_s(transfer), is_producer=transfer.is_kv_producer, placeholder_ids=placeholder_ids
            )

    @property
    def in_flight(self) -> int:
        return len(self.ledger) + self.availability.num_held

    @property
    def num_held(self) -> int:
        return super().num_held + len(self.ledger) - len(self.ledger.attempts)

    @property
    def load(self) -> GroupLoad:
        loads = [self.ledger.loads[incarnation] for incarnation in self._membership.ranks]
        waiting = self.num_held + sum(max(load.requests - load.running, 0) for load in loads)
        usage = sum(load.kv_cache_usage for load in loads if load.requests) / max(len(loads), 1)
        return GroupLoad(waiting, usage, self._is_saturated, self.stalled_s)

    @property
    def stalled_s(self) -> float:
        return 0.0 if self._is_idle else time.monotonic() - self._progress_at

    @property
    def _is_idle(self) -> bool:
        return self._membership.serving and not len(self.ledger)

    def _note_work(self) -> None:
        """Call this before anything that may end the idle state."""
        if self._is_idle:
            self._progress_at = time.monotonic()

    def count_from(self, origin: Origin, request_ids: Iterable[str] | None = None) -> int:
        """Count those of these requests, or of all, that came from `origin` or a later one."""
        if request_ids is None:
            return sum(count for other, count in self.ledger.count_by_origin.items() if other >= origin)
        return sum(entry.origin >= origin for entry in filter(None, map(self.ledger.get, request_ids)))

    @property
    def protected_share(self) -> float | None:
        """The fraction of the running requests' tokens that the KV pool holds, or None if no rank reports any."""
        loads = [load for load in self.ledger.loads.values() if load.requests]
        running = sum(load.running_tokens for load in loads)
        return sum(load.protected_tokens for load in loads) / running if running else None

    def sample_load(self, held_elsewhere: int, refused: int) -> p.LoadSampled | None:
        """Return the load for the autoscaler, or None while the group does not serve or is moving requests."""
        membership, held = self._membership, self.availability.num_held + held_elsewhere
        ranks = tuple(membership.ranks) if membership.serving and not membership.draining else ()
        sample = self._load_sampler.sample(time.monotonic(), ranks, held, refused)
        self._is_saturated = sample is not None and sample.queued > 0
        return sample

    def describe_in_metrics(self, families: Iterable[MetricFamily]) -> Iterable[MetricFamily]:
        """Fill vLLM's gauges of the KV cache and of the adapters in use."""
        families = set_cache_info(families, self.cache_config_labels())
        if (lora := self.vllm_config.lora_config) is None:
            return families
        requests = (
            (adapter.lora_name, entry.owner is not None and bool(entry.output_token_ids))
            for entry in self.ledger.entries
            if (adapter := entry.request.lora_request) is not None
        )
        return set_lora_info(families, requests, lora.max_loras, time.time())

    def in_flight_by_rank(self) -> dict[int, int]:
        return {rank: self.ledger.count_owned(incarnation) for incarnation, rank in self._membership.ranks.items()}

    def _remember_request(self, entry: LedgerEntry[EngineCoreRequest]) -> None:
        if entry.output_token_ids or distrust.is_unconfirmed(entry):
            self._recent_responses.add(_get_external_id(entry), time.monotonic())
        if crashes := MAX_CRASHES if entry.suspicion.deaths >= MAX_DEATHS else entry.suspicion.crashes:
            self._crash_memory.remember(digest_request(entry.request), crashes, time.monotonic())

    def mark_progress(self) -> None:
        """This looks at every request, so it waits while clients do. A late mark only distrusts more tokens."""
        if self._progress_at > max(self._marked_at, self._regrouped_at) and self._membership.serving:
            self._marked_at = time.monotonic()
            distrust.mark_progress(self.ledger.entries, self._marked_at)

    def find_overdue(self) -> list[str]:
        """Return the requests that have waited out the hold timeout for a group that finishes no step."""
        timeout_s = max(self.availability.hold_timeout_s, MIN_STALL_TIMEOUT_S)
        if self.stalled_s <= timeout_s:
            return []
        arrived_before = time.monotonic() - timeout_s
        return [entry.request_id for entry in self.ledger.entries if entry.request.arrival_time < arrived_before]

    @property
    def unconfirmed(self) -> list[str]:
        """The streams whose clients have tokens from a time of corruption."""
        return [entry.request_id for entry in self.ledger.entries if distrust.is_unconfirmed(entry)]

    def _on_corruption(self, since: float) -> None:
        """Roll all requests back to `since`. API servers start those without a stream again, from the beginning."""
        self.observer.on_attempts_end([entry.request_id for entry in self.ledger.attempts.values()], MOVED)
        for owner, attempts in self.ledger.withdraw_all().items():
            self._abort_attempts(attempts, owner)
        ended = set(self._recent_responses.find(since, ())[0])
        for entry in tuple(self.ledger.entries):
            params = entry.request.sampling_params
            if params is None or params.output_kind == RequestOutputKind.FINAL_ONLY:
                self.ledger.remove(entry.request_id)
                continue
            # Token-identical output says nothing about a choice that has ended, or about logprobs.
            has_ended_choice = get_group(params) is not None and to_response_id(_get_external_id(entry)) in ended
            has_logprobs = params.num_logprobs is not None or wants_prompt_logprobs(params)
            if (distrust.roll_back(entry, since) and has_logprobs) or has_ended_choice:
                self._end_distrusted(entry)

    def _end_distrusted(self, entry: LedgerEntry[EngineCoreRequest]) -> None:
        self.failures.put_nowait((entry.request_id, DISTRUST_REASON, HTTPStatus.INTERNAL_SERVER_ERROR))
        self.abort_nowait([entry.request_id])

    def list_responses(self, query: ListResponses) -> ResponsesListed:
        """A running request counts even without a token, because one may be on its way here."""
        since = -math.inf if query.since is None else query.since
        ids, complete = self._recent_responses.find(since, map(_get_external_id, self.ledger.entries))
        return ResponsesListed(query.serial, len(ids), tuple(ids[:MAX_LISTED_RESPONSES]), complete)

    async def apply_membership(self, membership: Membership) -> MembershipResult:
        """Apply a change of the group, or of its draining ranks."""
        if membership.epoch < self._membership.epoch:
            return MembershipResult()
        self._note_work()
        if self._membership.serving:  # the new group's first outputs may overtake its membership
            self._paused_at = self._progress_at if len(self.ledger) else None
        self._load_sampler.on_group_change(time.monotonic())
        gone = self._membership.ranks.keys() - membership.ranks.keys()
        for incarnation in gone:
            self._publish_idle_stats(self._membership.ranks[incarnation])
        for incarnation in membership.ranks.keys() - self._membership.ranks.keys():
            ready_response = membership.ready_responses[incarnation]
            self.ledger.loads[incarnation].capacity = _parse_capacity(ready_response, self.vllm_config)
        for incarnation in membership.ranks:
            self.ledger.loads[incarnation].pool_node = membership.pool_nodes.get(incarnation)
        is_new_generation = membership.cache_generation != self._membership.cache_generation
        self._set_membership(membership)
        given_up, culprits = self._on_ranks_lost(gone) if gone else ((), ())
        if is_new_generation:
            self.ledger.caches.on_caches_dropped()
            self.non_finite.on_repair()
            self._on_corruption(membership.distrusted_since)
        self.non_finite.repeat_check_request()  # the epoch or the supervisor may be new
        if not membership.serving:
            return MembershipResult(given_up=given_up, crash_culprits=culprits)
        is_new_epoch = membership.epoch != self._served_epoch
        if is_new_epoch:
            self._served_epoch = membership.epoch
            self._reset_waves(membership.epoch)
            self._regrouped_at = time.monotonic()
        self._drain = update_drain(self._drain, membership, time.monotonic(), immediate=is_new_epoch)
        drained = self._continue_drain()
        self._readmit_orphans()
        self.availability.start_serving()
        migration = self._pop_migration() if is_new_epoch else None
        paused_s = 0.0 if self._paused_at is None else time.monotonic() - self._paused_at
        return MembershipResult(migration, drained, given_up, culprits, paused_s=paused_s)

    def _publish_idle_stats(self, rank: int) -> None:
        """Zero a lost rank's gauges, which would otherwise keep their last values forever."""
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=SchedulerStats()))

    def _publish_paused_stats(self, incarnation: int) -> None:
        """Update a parked rank's gauges after aborts, because it sends no stats until it serves again."""
        load = self.ledger.loads[incarnation]
        running = min(load.running, load.requests)
        stats = SchedulerStats(
            num_running_reqs=running,
            num_waiting_reqs=load.requests - running,
            kv_cache_usage=load.kv_cache_usage if running else 0.0,
        )
        rank = self._membership.ranks[incarnation]
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=stats))

    def _on_ranks_lost(self, incarnations: set[int]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Orphan the lost ranks' requests. Return those that are given up, and those known to have crashed a rank."""
        migration = self.ledger.orphan_requests(incarnations)
        self.non_finite.on_ranks_lost()
        culprits = self._apply_early_exits(incarnations)
        self.observer.on_requests_end(migration.given_up + culprits, GIVEN_UP)
        self.observer.on_attempts_end(migration.moved, RANK_LOST)
        pending = self._pending_migration
        self._pending_migration = MigrationSummary(
            0, pending.replayed + migration.replayed, pending.restarted + migration.restarted
        )
        return migration.given_up, culprits

    def _pop_migration(self) -> MigrationSummary:
        """Return and reset the pending migration, omitting requests that finished while they had no rank."""
        pending, self._pending_migration = self._pending_migration, MigrationSummary(0, (), ())
        replayed = tuple(request_id for request_id in pending.replayed if request_id in self.ledger)
        restarted = tuple(request_id for request_id in pending.restarted if request_id in self.ledger)
        return MigrationSummary(len(self.ledger) - len(replayed) - len(restarted), replayed, restarted)

    def rebalance(self) -> MembershipResult:
        """Move requests to ranks with free capacity. Call this periodically."""
        if not self.availability.is_serving():
            return MembershipResult()
        self._num_moves = 0
        drained = self._continue_drain()
        if self.ledger.has_orphans:
            self._readmit_orphans()
        self._execute_moves(rebalance_waiting(self.ledger, self._membership.target_ranks), REBALANCED)
        return MembershipResult(drained_by_rank=drained, has_more_moves=self._num_moves >= MAX_MOVES_PER_PASS)

    def _continue_drain(self) -> dict[int, int] | None:
        """Move requests off draining ranks. Once none are left, return how many were moved from each rank."""
        drain, membership = self._drain, self._membership
        if drain is None:
            return None
        if in_grace_period := time.monotonic() < drain.deadline:
            moves = migrate_from_draining(self.ledger, membership.draining, membership.target_ranks)
            drain.moved.update(move.previous_owner for move in moves)
            self._execute_moves(moves, MOVED)
        for incarnation in membership.draining:
            if attempts := self.ledger.withdraw(incarnation, keep_decoding=in_grace_period):
                self.observer.on_attempts_end(self.ledger.orphans(), MOVED)
                self._abort_attempts(list(attempts), incarnation)
                drain.moved[incarnation] += len(attempts)
        if any(map(self.ledger.count_owned, membership.draining)):
            return None
        now = time.monotonic()
        drain.emptied_at = drain.emptied_at or now
        if now < drain.emptied_at + MAX_RESTORE_WAIT_S and is_restoring_from(self.ledger, membership.draining):
            return None
        self._drain = None
        return {membership.ranks[incarnation]: drain.moved[incarnation] for incarnation in membership.draining}

    def _execute_moves(self, moves: Sequence[RequestMove], reason: str) -> None:
        self._num_moves += len(moves)
        request_ids, attempts_by_owner = [move.request_id for move in moves], defaultdict(list)
        for move in moves:
            attempts_by_owner[move.previous_owner].append(move.attempt_id)
        for incarnation, attempts in attempts_by_owner.items():
            self._abort_attempts(attempts, incarnation)
        self.observer.on_attempts_end(request_ids, reason)
        self._send_attempts(request_ids)

    def _readmit_orphans(self) -> None:
        self._send_attempts(self.ledger.assign_orphans(self._membership.target_ranks))

    def _send_attempts(self, request_ids: Sequence[str]) -> None:
        moved = []
        for request_id in request_ids:
            entry = self.ledger.get(request_id)
            assert entry is not None and entry.owner is not None
            rank, tokens = self._membership.ranks[entry.owner], len(entry.output_token_ids)
            self._submit_attempt(request_id, _build_attempt(entry), entry.owner, tokens)
            moved.append({"id": request_id, "rank": rank, "tokens": tokens, "suspect": entry.suspicion.crashes > 0})
        for requests in batched(moved, REQUESTS_PER_LOG_LINE):
            log.info("requests_readmitted", requests=requests)

    def _apply_early_exits(self, incarnations: set[int]) -> tuple[str, ...]:
        """Attribute the exits that were reported before the membership change, and return the culprits."""
        suspects = [
            self.ledger.suspects.attribute_crash(incarnation, self._early_exits.pop(incarnation))
            for incarnation in incarnations & self._early_exits.keys()
        ]
        culprits = tuple(request_id for request_id in suspects if request_id is not None)
        for request_id in culprits:
            self._remove_culprit(request_id)
        return culprits

    def _remove_culprit(self, request_id: str) -> None:
        """The other prompts and choices of its HTTP request fail with it, and may be just as harmful."""
        culprit = self.ledger.get(request_id)
        if culprit is not None and (group := culprit.suspicion.group) is not None:
            others = [entry for entry in self.ledger.entries if entry.suspicion.group == group and entry is not culprit]
            for entry in others:
                entry.suspicion.crashes = MAX_CRASHES
            attempts = [(entry.attempt_id, entry.owner) for entry in others if entry.owner is not None]
            for entry in others:
                self.ledger.remove(entry.request_id)
            for attempt_id, owner in attempts:
                self._abort_attempts([attempt_id], owner)
        self.ledger.remove(request_id)

    def on_rank_exit(self, incarnation: int, crashed: bool) -> str | None:
        """Record whether a dead rank crashed. Return the request to blame, if any, which the caller must fail."""
        if incarnation in self._membership.ranks:
            self._early_exits[incarnation] = crashed
            return None
        culprit = self.ledger.suspects.attribute_crash(incarnation, crashed)
        if culprit is not None:
            self._remove_culprit(culprit)
        self._retry_orphans()
        return culprit

    def on_check_finished(self, serial: int) -> list[str]:
        """Retry the requests that waited for this check. Return those that overflow, which the caller must fail."""
        overflowing = self.non_finite.on_check_finished(serial)
        self._retry_orphans()
        return overflowing

    def _retry_orphans(self) -> None:
        """Readmit suspects, which may have been waiting for another suspect to finish or to get tokens."""
        if self.ledger.has_orphans and self.availability.is_serving():
            self._readmit_orphans()

    async def _add_request(self, request: EngineCoreRequest) -> None:
        request.client_index = self.client_index
        wrap_seed(request.sampling_params)
        if request.abort_immediately:
            return self._free_remote_blocks(request)
        if self._remote_prefill is not None:
            self._remote_prefill.validate(request)
        # vLLM's time of day stays with the API server, for its metrics. Ranks only compare arrivals with each other.
        request = pack_prompt(replace(request, arrival_time=time.monotonic()))
        prefix = make_prefix_keys(request) if self.vllm_config.cache_config.enable_prefix_caching else None
        if (crashes := self._crash_memory.recall(lambda: digest_request(request), time.monotonic())) >= MAX_CRASHES:
            raise NotServedError(REPEATED_CULPRIT_REASON, HTTPStatus.UNPROCESSABLE_ENTITY)
        await self._queue_until_serving(request.request_id)
        prompt_len = length_from_prompt_token_ids_or_embeds(request.prompt_token_ids, request.prompt_embeds)
        lora_id = 0 if request.lora_request is None else request.lora_request.lora_int_id
        owner = self._requested_owner(request)
        pinned = owner is not None or has_remote_blocks(request.sampling_params)
        output = get_resume_tokens(request.sampling_params)  # from a gateway's journal
        if owner is None:
            owner = self._previous_owner(request)
        if owner is None:
            size = prompt_len + len(output), bool(output)
            owner = self.ledger.loads.route(self._membership.target_ranks, *size, lora_id, prefix)
        priority = request.priority if self.vllm_config.scheduler_config.policy == "priority" else 0
        epoch, origin = self._membership.epoch, CURRENT_ORIGIN.get()
        self._note_work()
        entry = self.ledger.admit(
            request.request_id, request, owner, prompt_len, pinned, priority, lora_id, prefix, epoch, output, origin
        )
        entry.suspicion.crashes, entry.suspicion.group = crashes, get_group(request.sampling_params)
        self._submit_attempt(request.request_id, request, owner, len(output))

    def _requested_owner(self, request: EngineCoreRequest) -> int | None:
        """Return the incarnation of the rank that a cache-aware router requested, if that rank takes requests."""
        return None if self.ignore_rank_header else self._find_target(request.data_parallel_rank)

    def _previous_owner(self, request: EngineCoreRequest) -> int | None:
        """Return the rank that has a resumed request's KV blocks, unless requests wait there."""
        owner = self._find_target(get_rank_hint(request.sampling_params))
        return None if owner is None or self.ledger.loads[owner].waiting else owner

    def _find_target(self, rank: int | None) -> int | None:
        if rank is None:
            return None
        return next((one for one in self._membership.target_ranks if self._membership.ranks[one] == rank), None)

    def _free_remote_blocks(self, request: EngineCoreRequest) -> None:
        """Have a rank notify the prefill server that a rejected request's blocks can be freed. No output follows."""
        guard = self._remote_prefill
        if guard is not None and self.availability.is_serving() and guard.claim_for_release(request):
            request.current_wave = self.current_wave
            owner = self.ledger.loads.pick_least_loaded(self._membership.target_ranks)
            self._send(EngineCoreRequestType.ADD, VLLM.to_wire_request(request), owner)

    def _submit_attempt(self, request_id: str, attempt: EngineCoreRequest, owner: int, tokens: int) -> None:
        """Send an attempt that continues after `tokens` delivered ones."""
        membership = self._membership
        self.observer.on_attempt_start(request_id, attempt, membership.ranks[owner], membership.epoch, tokens)
        attempt.current_wave = self.current_wave
        attempt.sampling_params = with_lease_age(attempt.sampling_params, time.monotonic() - attempt.arrival_time)
        try:
            self._send(EngineCoreRequestType.ADD, VLLM.to_wire_request(attempt), owner)
            self._wake_engines(owner)
        except Exception as error:  # the request is already in the ledger, and later attempts have no caller
            log.error("request_not_added", request=request_id, exc_info=error)
            self.failures.put_nowait((request_id, describe_send_failure(error), HTTPStatus.SERVICE_UNAVAILABLE))

    async def abort_requests_async(self, request_ids: list[str]) -> None:
        self.abort_nowait(request_ids)

    def abort_nowait(self, request_ids: list[str]) -> None:
        for owner, attempt_ids in self._remove_requests(request_ids).items():
            self._abort_attempts(attempt_ids, owner)

    def _remove_requests(self, request_ids: list[str]) -> dict[int, list[str]]:
        """Remove requests from the ledger, and return their active attempt ids by owner."""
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

    def _on_prompt_hashes(self, attempt_id: str, hashes: bytes) -> None:
        if (entry := self.ledger.attempts.get(attempt_id)) is not None:
            entry.cache.prompt_hashes = hashes

    def _on_step_outputs(self, outputs: EngineCoreOutputs, incarnation: int, rank: int) -> None:
        if (stats := outputs.scheduler_stats) is not None:
            load = self.ledger.loads[incarnation]
            load.running, load.kv_cache_usage = _count_running(stats), stats.kv_cache_usage
            if (pool_tokens := _pop_pool_tokens(stats)) is not None:
                load.protected_tokens, load.running_tokens = pool_tokens
            if stats.prefix_cache_stats.reset:
                self.ledger.caches.on_prefix_cache_reset(incarnation)
        now = time.monotonic()  # vLLM gets all times on this clock: nodes have their own, and requests move
        self._progress_at = now
        delivered = self._deliver_outputs(outputs.outputs, incarnation, now, now - outputs.timestamp)
        self._retry_orphans()
        if delivered or outputs.scheduler_stats:
            fields = VLLM.output_subset_fields(delivered, outputs)
            self.outputs_queue.put_nowait(
                replace(outputs, engine_index=rank, outputs=delivered, timestamp=now, **fields)
            )

    def _deliver_outputs(
        self, outputs: list[EngineCoreOutput], incarnation: int, now: float, clock_offset_s: float
    ) -> list[EngineCoreOutput]:
        """Record outputs in the ledger, and return those for clients, with attempt ids replaced by request ids.

        `clock_offset_s` converts the rank's clock to ours. This runs for every token, so the fast path avoids calls.
        """
        attempts, traced = self.ledger.attempts, self.observer.traces is not None
        gaps, regrouped_at = self.observer.token_gaps, self._regrouped_at
        delivered: list[EngineCoreOutput] = []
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
                if entry.last_token_time < regrouped_at:
                    gaps.append(now - entry.last_token_time)
                entry.last_token_time = now
                output.request_id = entry.request_id
                delivered.append(output)
            elif self._deliver_slow_path(output, incarnation, now, unknown):
                for event in output.events or ():  # vLLM reads only the timestamps of a request's first events
                    event.timestamp += clock_offset_s
                delivered.append(output)
        if unknown:  # left by a dead front end; the rank would compute them to completion
            self._abort_attempts(unknown, incarnation)
        self.num_delivered_tokens += sum([len(output.new_token_ids) for output in delivered])
        return delivered

    def _deliver_slow_path(
        self, output: EngineCoreOutput, incarnation: int, now: float, unknown_attempts: list[str]
    ) -> bool:
        """Record an output that may change more than a request's tokens, and return whether a client gets it.

        An unfinished attempt that the ledger does not know is appended to `unknown_attempts`.
        """
        ledger, observer = self.ledger, self.observer
        attempt_id, tokens, finished = output.request_id, output.new_token_ids, output.finished
        # A client's stop string is a stop reason too.
        if output.finish_reason == FinishReason.ERROR and output.stop_reason == NON_FINITE_LOGITS:
            self._on_non_finite_logits(attempt_id, incarnation, now)
            return False
        repeated: int | None = 0
        if (
            (active := ledger.attempts.get(attempt_id))
            and active.owner == incarnation
            and distrust.is_unconfirmed(active)
        ):
            if (repeated := distrust.confirm(active, tokens, finished)) is None:
                self._end_distrusted(active)
                return False
            strip_prefill_results(output)
            output.new_token_ids = tokens[repeated:]
        entry = ledger.record_tokens(attempt_id, incarnation, tokens, finished)
        if entry is None:
            if not finished and not ledger.is_attempt_active(attempt_id):
                unknown_attempts.append(attempt_id)
            return False
        if repeated and not (output.new_token_ids or finished):
            return False
        if tokens:
            if (since := entry.last_token_time) and (since < self._regrouped_at or entry.moved_from is not None):
                observer.token_gaps.append(now - since)
            entry.last_token_time = now
        output.request_id = entry.request_id
        if entry.moved_from is not None and (prefill := output.prefill_stats) is not None:
            observer.on_move_completed(entry.moved_from, prefill)
            if entry.cache.pool_nodes:  # the request computed these tokens itself, so they must not count as cached
                prefill.num_cache_creation_tokens += prefill.num_external_cached_tokens
                prefill.set(prefill.num_prompt_tokens, prefill.num_local_cached_tokens, 0)
        if tokens:
            entry.moved_from = None
        observer.queue.on_first_token(entry.request_id, now)  # a request from a journal has tokens, but waits too
        if len(entry.output_token_ids) > len(tokens):
            strip_prefill_results(output)
        elif tokens or finished:
            self._load_sampler.on_first_token(entry, now)
        observer.on_output(output)
        return True

    def _on_non_finite_logits(self, attempt_id: str, incarnation: int, now: float) -> None:
        entry = self.ledger.attempts.get(attempt_id)
        if entry is not None and entry.owner == incarnation:
            rank, tokens = self._membership.ranks[incarnation], len(entry.output_token_ids)
            log.info("request_suspended", request=entry.request_id, rank=rank, tokens=tokens)
            self.observer.on_attempts_end((entry.request_id,), NON_FINITE)
            self.non_finite.on_non_finite(entry, now)


def _get_external_id(entry: LedgerEntry[EngineCoreRequest]) -> str:
    """Return a request's id without vLLM's random suffix. All its choices have the same one."""
    return str(entry.request.external_req_id or entry.request_id)


def _parse_capacity(ready_response: str, config: VllmConfig) -> RankCapacity | None:
    if not ready_response:
        return None
    ready = decode_ready_response(ready_response)
    max_seqs = config.scheduler_config.max_num_active_seqs or ready["max_num_seqs"]
    offloads = config.kv_transfer_config is not None and not uses_remote_kv(config.kv_transfer_config)
    return RankCapacity(
        max_seqs, ready["max_num_batched_tokens"], ready.get("kv_cache_size_tokens"), ready["max_loras"], offloads
    )


def _pop_pool_tokens(stats: SchedulerStats) -> tuple[int, int] | None:
    """Remove and return the KV pool's (protected, running) tokens. vLLM's loggers here know of no such connector."""
    connector = stats.kv_connector_stats
    if not connector or "kv_pool_running_tokens" not in connector:
        return None
    tokens = connector.pop("kv_pool_protected_tokens"), connector.pop("kv_pool_running_tokens")
    stats.kv_connector_stats = connector or None
    return tokens


def _count_running(stats: SchedulerStats) -> int:
    """Count requests that fetch KV blocks as running: they do not wait for capacity, and a move would restart them."""
    fetching = stats.num_kv_fetch_reqs_by_stage
    return stats.num_running_reqs + fetching.get("in_progress", 0) + fetching.get("completed_waiting", 0)


def _build_attempt(entry: LedgerEntry[EngineCoreRequest]) -> EngineCoreRequest:
    """Build the request for the entry's current attempt, which resumes after the delivered tokens."""
    request = copy.copy(entry.request)
    request.request_id = entry.attempt_id
    if (params := without_remote_blocks(request.sampling_params)) is not None:  # the last owner may have consumed them
        params = with_admission_epoch(params, entry.admission_epoch)
        if entry.output_token_ids or get_resume_tokens(params):
            params = make_resume_params(params, entry.output_token_ids)
        if entry.cache.prompt_hashes:
            params = with_extra_bytes(params, HASHES_KEY, entry.cache.prompt_hashes)
        request.sampling_params = without_cached_blocks(params) if entry.has_strike else params
    return request
