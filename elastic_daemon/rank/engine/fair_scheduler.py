"""Applies the decisions of `fair_share`, and the groups' prefill budget, to vLLM's scheduler."""

import itertools
import math
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.request_queue import SchedulingPolicy, create_request_queue
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.patches.scheduler import Scheduler032, blocking_adapter
from elastic_daemon.rank.engine.fair_share import FairShare, Plan, Room
from elastic_daemon.rank.engine.prefill_budget import GroupBudget
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.requests.request_group import get_group
from elastic_daemon.vllm_compat.requests.resume_request import has_output

_Base: Any = Scheduler032 if VLLM.needs_scheduler_fixes else Scheduler

_PRIORITY_ORDER = attrgetter("priority", "arrival_time", "request_id")


class _GroupStep(NamedTuple):
    step: SchedulerOutput
    scheduled_at: float
    tokens: int  # of the groups' prompts


class FairScheduler(_Base):
    """While a group shares the rank, each pass runs first come, first served on lists in the planned order.

    The plan includes priorities, and the real queue keeps its own order. Other passes are vLLM's own.

    A lone group's prefill is limited too: other ranks wait for the step, and so does a request that arrives during it.
    """

    running: list[Request]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._by_priority = self.policy == SchedulingPolicy.PRIORITY
        cache = self.kv_cache_config
        self._shares: FairShare[Request] = FairShare(
            self.max_num_active_reqs,
            max(cache.num_blocks * self.block_size // max(len(cache.kv_cache_groups), 1), 1),
            attrgetter("priority") if self._by_priority else lambda _: 0,
            has_output,
        )
        self._group_budget = GroupBudget(self.max_num_scheduled_tokens)
        self._group_steps: deque[_GroupStep] = deque()
        self._previous_output_at = 0.0
        self._plan: Plan[Request] | None = None  # while vLLM's pass follows it
        self._reserves_room = False  # in that pass, a sequence within its group's share waits for tokens

    def add_request(self, request: Request) -> None:
        if (group := get_group(request.sampling_params)) is not None and request.request_id not in self.requests:
            self._shares.add(request.request_id, group)
        super().add_request(request)

    def _free_request(self, request: Request, *args: Any, **kwargs: Any) -> Any:
        self._shares.remove(request.request_id)
        return super()._free_request(request, *args, **kwargs)

    def _reorder_waiting_by_cached_prefix(self) -> None:
        """Keep the planned order: the choices of a prompt are all cached, and would overtake every other request."""
        if not self._shares.is_contended(len(self.requests)):
            super()._reorder_waiting_by_cached_prefix()

    def schedule(self, *args: Any, **kwargs: Any) -> SchedulerOutput:
        if not self._shares.groups:
            self._group_budget.reset()
            return super().schedule(*args, **kwargs)
        was_running = set(self.running)
        if self._shares.is_contended(len(self.requests)):
            step = self._schedule_planned(*args, **kwargs)
        else:
            step = super().schedule(*args, **kwargs)
        self._shares.on_admitted(request.request_id for request in self.running if request not in was_running)
        if tokens := min(self._group_budget.on_scheduled(), step.total_num_scheduled_tokens):
            self._group_steps.append(_GroupStep(step, time.monotonic(), tokens))
        return step

    def update_from_output(self, step: SchedulerOutput, *args: Any, **kwargs: Any) -> Any:
        now = time.monotonic()
        if any(timed.step is step for timed in self._group_steps):
            while (timed := self._group_steps.popleft()).step is not step:
                pass  # it was aborted
            self._group_budget.on_step(now - max(timed.scheduled_at, self._previous_output_at), timed.tokens)
        self._previous_output_at = now
        return super().update_from_output(step, *args, **kwargs)

    def _get_limited_group(self, request: Request, computed: int) -> str | None:
        """Return the group whose budget the request's next chunk uses. A sequence with output is never held back."""
        if request.num_tokens - computed <= 1 or not self.scheduler_config.enable_chunked_prefill:
            return None
        group = self._shares.groups.get(request.request_id)
        return None if group is None or has_output(request) else group

    def _handle_blocked_waiting_request(self, request: Request) -> bool:
        """Skip a sequence whose group has no tokens left. At a chunk of no tokens, vLLM would admit nobody else."""
        if self._plan is not None:
            is_surplus = request.request_id in self._plan.surplus
            if is_surplus and self._reserves_room and not request.num_computed_tokens:
                return False  # it would only be preempted again
            group = self._get_limited_group(request, request.num_computed_tokens)
            if group is not None and not self._group_budget.count_left(group):
                self._reserves_room |= not is_surplus
                return False
        return bool(super()._handle_blocked_waiting_request(request))

    def _schedule_planned(self, *args: Any, **kwargs: Any) -> SchedulerOutput:
        waiting: Iterable[Request] = self.waiting
        if self._by_priority:  # its iterator compares requests in Python, which is much slower
            waiting = sorted(getattr(waiting, "_heap", waiting), key=_PRIORITY_ORDER)
        plan = self._shares.plan(self.running, tuple(self.kv_holding_waiting), waiting)
        self.running = plan.running
        if plan.queue and plan.surplus and self.pause_state == PauseState.UNPAUSED:
            self._preempt_surplus(plan)
        queue = create_request_queue(SchedulingPolicy.FCFS)
        queue.extend(plan.queue)
        # Without surplus, `running` is not sorted, so vLLM's policy must choose whom to preempt.
        policy = self.policy if plan.surplus.isdisjoint(r.request_id for r in self.running) else SchedulingPolicy.FCFS
        with override_attrs(self, waiting=queue, policy=policy, _plan=plan, _reserves_room=False):
            step = super().schedule(*args, **kwargs)
        offered = set(plan.queue)
        if admitted := offered.difference(queue):
            self.waiting.remove_requests(admitted)
        self.waiting.prepend_requests([request for request in reversed(queue) if request not in offered])  # preempted
        return step

    def _preempt_surplus(self, plan: Plan[Request]) -> None:
        """Make room for the head of the queue. The victims are not in the plan's queue, so they sit out this pass."""
        manager, released = self.kv_cache_manager, Counter[int]()

        def release(request: Request) -> int:
            blocks = [block for group in manager.get_blocks(request.request_id).blocks for block in group]
            released.update(block.block_id for block in blocks)
            return sum(not block.is_null and released[block.block_id] == block.ref_cnt for block in blocks)

        blocks = manager.block_pool.get_num_free_blocks() + sum(len(held) for _, held in self.deferred_frees)
        growth = math.ceil(len(self.running) / self.block_size) + self._inflight_prefill_reserved_blocks()
        free = Room(
            self.max_num_active_reqs - len(self.running) - len(self.kv_holding_waiting),
            blocks - manager.watermark_blocks - growth,
        )
        entitled = itertools.takewhile(lambda request: request.request_id not in plan.surplus, plan.queue)
        for victim in self._shares.choose_victims(plan, self._find_claims(entitled), free, release):
            self.running.remove(victim)
            self._preempt_request(victim, time.monotonic(), drop_stale_output=self.requires_kv_delivery)

    def _find_claims(self, waiting: Iterable[Request]) -> Iterator[tuple[Request, int]]:
        """Yield the requests that one step could admit, with the blocks they need. Room for others would stay idle."""
        budget = self.max_num_scheduled_tokens
        for request in waiting:
            if budget <= 0:
                return
            is_ready = self._handle_blocked_waiting_request(request) and not request.num_stale_output_tokens
            if is_ready and blocking_adapter(self, request) is None:
                budget -= request.num_tokens
                yield request, self._request_remaining_blocks(request)
