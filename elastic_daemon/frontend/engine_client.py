"""The front end's side of the engines: routes requests to ranks and survives any rank's death."""

from __future__ import annotations

import asyncio
import copy
import time
from collections import defaultdict
from collections.abc import Sequence

import structlog
from msgspec.structs import replace
from vllm.config import VllmConfig
from vllm.utils import length_from_prompt_token_ids_or_embeds
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest, EngineCoreRequestType
from vllm.v1.metrics.stats import SchedulerStats

from elastic_daemon.frontend.applied import Applied
from elastic_daemon.frontend.drain import Drain, following
from elastic_daemon.frontend.holding_client import introduced
from elastic_daemon.frontend.ledger import Entry, Handover, Ledger
from elastic_daemon.frontend.load_header import Load
from elastic_daemon.frontend.prefilled import Prefilled
from elastic_daemon.frontend.routing import Capacity
from elastic_daemon.frontend.runner_limits import wrap_seed
from elastic_daemon.frontend.service import not_handed_over
from elastic_daemon.frontend.sharing import MOST_MOVES, Move, relieve, share_queues
from elastic_daemon.frontend.wired_client import WiredClient
from elastic_daemon.telemetry.trace_settings import ABORTED, GIVEN_UP, MOVED, RANK_LOST, SHARED
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_connectors import reads_remotely, silence_s
from elastic_daemon.vllm_compat.pictures import placeholders
from elastic_daemon.vllm_compat.resume import (
    disown_output,
    drop_repeated,
    has_remote_blocks,
    resuming_params,
    without_remote_blocks,
)
from elastic_daemon.wire.frontend_messages import Membership

log = structlog.get_logger(__name__)


class ElasticClient(WiredClient):
    """An engine client whose set of engines changes while requests are in flight."""

    def __init__(self, config: VllmConfig, input_address: str, output_address: str, hold_timeout_s: float) -> None:
        super().__init__(config, input_address, output_address, hold_timeout_s)
        self.unsent: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        """Requests that no rank will answer, each with the reason. Their clients wait until somebody ends them."""
        self._served_epoch = 0
        self._handover = Handover(0, (), ())
        self._words: dict[int, bool] = {}
        """Of ranks that are still in the group here: whether they have crashed, as they have ended."""
        self._drain: Drain | None = None
        self._moves = 0
        self.ledger: Ledger[EngineCoreRequest] = Ledger()
        self.ignore_rank_header = False
        transfer = config.kv_transfer_config
        self._prefilled: Prefilled | None = None
        if reads_remotely(transfer):
            tokens = placeholders(config.model_config.hf_config)
            self._prefilled = Prefilled(silence_s(transfer), prefills=transfer.is_kv_producer, placeholders=tokens)

    @property
    def in_flight(self) -> int:
        return len(self.ledger) + self.service.waiting

    @property
    def held(self) -> int:
        return super().held + len(self.ledger) - len(self.ledger.attempts)

    @property
    def load(self) -> Load:
        burdens = [self.ledger.burdens[incarnation] for incarnation in self._membership.ranks]
        waiting = self.held + sum(max(burden.requests - burden.running, 0) for burden in burdens)
        return Load(waiting, sum(burden.usage for burden in burdens if burden.requests) / max(len(burdens), 1))

    def in_flight_by_rank(self) -> dict[int, int]:
        return {rank: self.ledger.load(incarnation) for incarnation, rank in self._membership.ranks.items()}

    async def apply(self, membership: Membership) -> Applied:
        """Follow a change of the group, or of who drains in it."""
        if membership.epoch < self._membership.epoch:
            return Applied()
        gone = self._membership.ranks.keys() - membership.ranks.keys()
        for incarnation in gone:
            self._show_idle(self._membership.ranks[incarnation])
        for incarnation in membership.ranks.keys() - self._membership.ranks.keys():
            self.ledger.burdens[incarnation].capacity = _capacity(membership.ready[incarnation], self.vllm_config)
        self._meet(membership)
        given_up, crashed_on = self._void(gone) if gone else ((), ())
        if not membership.serving:
            return Applied(given_up=given_up, crashed_on=crashed_on)
        begins = membership.epoch != self._served_epoch
        if begins:
            self._served_epoch = membership.epoch
            self._begin_waves(membership.epoch)
            self.watch.group_changed(self.ledger.interrupt())
        self._drain = following(self._drain, membership, time.monotonic(), at_once=begins)
        moved = self._go_on_draining()
        self._place_orphans()
        self.service.begin()
        return Applied(self._take_handover() if begins else None, moved, given_up, crashed_on)

    def _show_idle(self, rank: int) -> None:
        """vLLM's gauges would say for ever what the rank last did."""
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=SchedulerStats()))

    def _show_parked(self, incarnation: int) -> None:
        """It has fewer requests, and will not say so before it serves again."""
        burden = self.ledger.burdens[incarnation]
        running = min(burden.running, burden.requests)
        stats = SchedulerStats(
            num_running_reqs=running,
            num_waiting_reqs=burden.requests - running,
            kv_cache_usage=burden.usage if running else 0.0,
        )
        rank = self._membership.ranks[incarnation]
        self.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=stats))

    def _void(self, gone: set[int]) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns the requests that are given up, and those that ranks are known to have crashed on."""
        handover = self.ledger.void(gone)
        crashed_on = self._explain_early(gone)
        self.watch.ended(handover.given_up + crashed_on, GIVEN_UP)
        self.watch.attempts_over(handover.moved, RANK_LOST)
        before = self._handover
        self._handover = Handover(0, before.replayed + handover.replayed, before.restarted + handover.restarted)
        return handover.given_up, crashed_on

    def _take_handover(self) -> Handover:
        """Without the requests that have ended while they waited for a rank."""
        handover, self._handover = self._handover, Handover(0, (), ())
        replayed, restarted = (
            tuple(request_id for request_id in moved if request_id in self.ledger)
            for moved in (handover.replayed, handover.restarted)
        )
        return Handover(len(self.ledger) - len(replayed) - len(restarted), replayed, restarted)

    def share(self) -> Applied:
        """Move requests to ranks that have got room. To be called now and then."""
        if not self.service.is_serving():
            return Applied()
        before, moved = self._moves, self._go_on_draining()
        if self.ledger.has_orphans:
            self._place_orphans()
        self._carry_out(share_queues(self.ledger, self._membership.takers), SHARED)
        return Applied(moved=moved, unfinished=self._moves - before >= MOST_MOVES)

    def _go_on_draining(self) -> dict[int, int] | None:
        """Take requests away from draining ranks, which stop computing them. Returns how many, by rank, when they have
        none left."""
        drain, membership = self._drain, self._membership
        if drain is None:
            return None
        if patient := time.monotonic() < drain.until:
            moves = relieve(self.ledger, membership.draining, membership.takers)
            drain.moved.update(move.left for move in moves)
            self.watch.group_changed(self.ledger.told(move.request_id for move in moves))
            self._carry_out(moves, MOVED)
        for incarnation in membership.draining:
            if attempts := self.ledger.withdraw(incarnation, but_answered=patient):
                self.watch.attempts_over(self.ledger.orphans(), MOVED)
                self._abort_soon(list(attempts), incarnation)
                drain.moved[incarnation] += len(attempts)
        if any(map(self.ledger.load, membership.draining)):
            return None
        self._drain = None
        return {membership.ranks[incarnation]: drain.moved[incarnation] for incarnation in membership.draining}

    def _carry_out(self, moves: Sequence[Move], reason: str) -> None:
        self._moves += len(moves)
        request_ids, dropped = [move.request_id for move in moves], defaultdict(list)
        for move in moves:
            dropped[move.left].append(move.attempt_id)
        for incarnation, attempts in dropped.items():
            self._abort_soon(attempts, incarnation)
        self.watch.attempts_over(request_ids, reason)
        self._send_attempts(request_ids)

    def _place_orphans(self) -> None:
        self.watch.group_changed(self.ledger.told(self.ledger.orphans()))
        self._readmit()

    def _readmit(self) -> None:
        """Send requests that wait for an owner to one, as far as they may run now."""
        self._send_attempts(self.ledger.place(self._membership.takers))

    def _send_attempts(self, request_ids: Sequence[str]) -> None:
        for request_id in request_ids:
            entry = self.ledger.get(request_id)
            assert entry is not None and entry.owner is not None
            rank, tokens = self._membership.ranks[entry.owner], len(entry.output)
            self._trace_attempt(request_id, entry.request, entry.owner, tokens)
            log.info("request_readmitted", request=request_id, rank=rank, tokens=tokens, suspect=entry.crashes > 0)
            # The next change of membership must not wait for an engine that is dying just now.
            self._background.spawn(self._add(request_id, _attempt(entry), entry.owner))

    def _explain_early(self, gone: set[int]) -> tuple[str, ...]:
        """How they ended may be known before the group changes. Returns the requests that they crashed on."""
        words = {incarnation: self._words.pop(incarnation) for incarnation in gone & self._words.keys()}
        culprits = [self.ledger.explain(incarnation, crashed) for incarnation, crashed in words.items()]
        found = tuple(culprit for culprit in culprits if culprit is not None)
        for request_id in found:
            self.ledger.forget(request_id)
        return found

    def explain(self, incarnation: int, crashed: bool) -> str | None:
        """It is known how a dead rank ended. Returns the request that is to be ended for it, if there is one."""
        if incarnation in self._membership.ranks:
            self._words[incarnation] = crashed
            return None
        culprit = self.ledger.explain(incarnation, crashed)
        if culprit is None:
            self._go_on_trying()
        return culprit

    def _go_on_trying(self) -> None:
        """Suspects may wait for others to end, or to get a token."""
        if self.ledger.has_orphans and self.service.is_serving():
            self._readmit()

    async def _add_request(self, request: EngineCoreRequest) -> None:
        request.client_index = self.client_index
        disown_output(request.sampling_params)
        wrap_seed(request.sampling_params)
        if request.abort_immediately:
            return await self._free_blocks_of(request)
        if self._prefilled is not None:
            self._prefilled.judge(request)
        await self._queue_until_serving(request.request_id)
        prompt = length_from_prompt_token_ids_or_embeds(request.prompt_token_ids, request.prompt_embeds)
        named = self._named_owner(request)
        adapter = 0 if request.lora_request is None else request.lora_request.lora_int_id
        owner = self.ledger.burdens.least(self._membership.takers, prompt, adapter=adapter) if named is None else named
        stays = named is not None or has_remote_blocks(request.sampling_params)
        priority = request.priority if self.vllm_config.scheduler_config.policy == "priority" else 0
        self.ledger.admit(request.request_id, request, owner, prompt, stays, priority, adapter)
        self._trace_attempt(request.request_id, request, owner, 0)
        await self._add(request.request_id, request, owner)

    def _named_owner(self, request: EngineCoreRequest) -> int | None:
        """A router may name the rank that has the prompt in its cache. It need not know which ranks serve."""
        if request.data_parallel_rank is not None and not self.ignore_rank_header:
            for incarnation in self._membership.takers:
                if self._membership.ranks[incarnation] == request.data_parallel_rank:
                    return incarnation
        return None

    async def _free_blocks_of(self, request: EngineCoreRequest) -> None:
        """vLLM has refused a request, and has a rank tell another server that nobody will read what it has prefilled.
        The rank answers nothing."""
        if self._prefilled is not None and self.service.is_serving() and self._prefilled.are_left(request):
            request.current_wave = self.current_wave
            owner = self.ledger.burdens.least(self._membership.takers)
            await self._send(EngineCoreRequestType.ADD, VLLM.as_sent(request), owner)

    def _trace_attempt(self, request_id: str, request: EngineCoreRequest, owner: int, tokens: int) -> None:
        self.watch.attempt(request_id, request, self._membership.ranks[owner], self._membership.epoch, tokens)

    async def _add(self, request_id: str, attempt: EngineCoreRequest, owner: int) -> None:
        """Send one attempt, unless its request is aborted or moves on before its turn comes."""
        attempt_id = attempt.request_id
        attempt.current_wave = self.current_wave
        try:
            sent = VLLM.as_sent(attempt)
            await self._send(EngineCoreRequestType.ADD, sent, owner, lambda: self.ledger.is_under_way(attempt_id))
            await self._wake_for(owner)
        except Exception as error:  # it is in the ledger by now, and nobody awaits a later attempt
            log.error("request_not_added", request=request_id, exc_info=error)
            self.unsent.put_nowait((request_id, not_handed_over(error)))

    async def abort_requests_async(self, request_ids: list[str]) -> None:
        for owner, owned in self._forget(request_ids).items():
            await self._send(EngineCoreRequestType.ABORT, owned, owner)

    def give_up(self, request_ids: list[str]) -> None:
        """As an abort, without waiting for engines: the group may just be changing."""
        for owner, owned in self._forget(request_ids).items():
            self._abort_soon(owned, owner)

    def _forget(self, request_ids: list[str]) -> dict[int, list[str]]:
        """Strike them from the ledger. Returns the attempts under way by the incarnation that makes them."""
        self.watch.ended(request_ids, ABORTED)
        by_owner: dict[int, list[str]] = {}
        for request_id in request_ids:
            entry = self.ledger.forget(request_id)
            if entry is not None and entry.owner is not None:
                by_owner.setdefault(entry.owner, []).append(entry.attempt_id)
        if not self.service.is_serving():
            for owner in by_owner.keys() & self._membership.ranks.keys():
                self._show_parked(owner)
        self._go_on_trying()
        return by_owner

    def _take_step(self, outputs: EngineCoreOutputs, incarnation: int, rank: int) -> None:
        if (stats := outputs.scheduler_stats) is not None:
            burden = self.ledger.burdens[incarnation]
            burden.running, burden.usage = _with_blocks(stats), stats.kv_cache_usage
        now = time.monotonic()  # vLLM gets times by this clock: each host has its own, and answers move between hosts
        ours = self._deliver(outputs.outputs, incarnation, now, now - outputs.timestamp)
        self._go_on_trying()
        if ours or outputs.scheduler_stats:
            told = replace(outputs, engine_index=rank, outputs=ours, timestamp=now, **VLLM.belonging_to(ours, outputs))
            self.outputs_queue.put_nowait(told)

    def _deliver(
        self, outputs: list[EngineCoreOutput], incarnation: int, now: float, behind_s: float
    ) -> list[EngineCoreOutput]:
        """Those that are for our clients, who know the request, not the attempt. `behind_s`: the rank's clock.

        One process does this for each token of all clients, so every call counts.
        """
        attempts, traced = self.ledger.attempts, self.watch.traces is not None
        ours: list[EngineCoreOutput] = []
        unknown: list[str] = []
        for output in outputs:
            entry = attempts.get(output.request_id)
            if (
                entry is not None
                and entry.flows
                and entry.owner == incarnation
                and output.finish_reason is None
                and not traced
            ):
                entry.output.fromlist(output.new_token_ids)
                entry.told_at = now
                output.request_id = entry.request_id
                ours.append(output)
            elif self._deliver_noted(output, incarnation, now, unknown):
                for event in output.events or ():  # vLLM reads the times of a request's first ones alone
                    event.timestamp += behind_s
                ours.append(output)
        if unknown:  # a front end that died has left them, and a rank would compute them to their end
            self._abort_soon(unknown, incarnation)
        return ours

    def _deliver_noted(self, output: EngineCoreOutput, incarnation: int, now: float, unknown: list[str]) -> bool:
        """The same of one output with which more may change than the tokens of a request. Returns whether it is for a
        client. `unknown` gets the attempt if nobody here has made it."""
        ledger, watch = self.ledger, self.watch
        attempt_id, tokens, finished = output.request_id, output.new_token_ids, output.finished
        entry = ledger.deliver(attempt_id, incarnation, tokens, finished)
        if entry is None:
            if not finished and not ledger.is_under_way(attempt_id):
                unknown.append(attempt_id)
            return False
        if tokens:
            entry.told_at = now
        output.request_id = entry.request_id
        if len(entry.output) > len(tokens):
            drop_repeated(output)
        else:
            watch.queue.begin(entry.request_id, now)
        watch.delivered(output, now)
        return True


def _capacity(ready: str, config: VllmConfig) -> Capacity | None:
    """From what a rank has said of itself, if anything."""
    if not ready:
        return None
    said = introduced(ready)
    seats = config.scheduler_config.max_num_active_seqs or said["max_num_seqs"]
    return Capacity(seats, said["max_num_batched_tokens"], said.get("kv_cache_size_tokens"), said["max_loras"])


def _with_blocks(stats: SchedulerStats) -> int:
    """Requests that load their blocks do not wait for room, and would begin again on another rank."""
    fetching = stats.num_kv_fetch_reqs_by_stage
    return stats.num_running_reqs + fetching.get("in_progress", 0) + fetching.get("completed_waiting", 0)


def _attempt(entry: Entry[EngineCoreRequest]) -> EngineCoreRequest:
    """The request as it goes to the owner of its current attempt, with the tokens it has as output."""
    request = copy.copy(entry.request)
    request.request_id = entry.attempt_id
    request.sampling_params = without_remote_blocks(request.sampling_params)  # the owner before may have read them
    if request.sampling_params is not None and entry.output:
        request.sampling_params = resuming_params(request.sampling_params, entry.output)
    return request
