"""The autoscaler: it passes the demand to the policy, and starts the scale operations that the policy recommends.

It decides only when a sample arrives, so it has no deadlines, and does nothing while the samples stay away.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.experts.respread import RespreadManager
from elastic_daemon.controller.membership import ALIVE_STATES, SERVING_STATES, RankState
from elastic_daemon.controller.policy import AutoscaleConfig, exponential_backoff
from elastic_daemon.controller.scaling.autoscale_policy import AutoscalePolicy
from elastic_daemon.controller.scaling.demand import demand_in_ranks
from elastic_daemon.controller.scaling.operations import Operation, OperationManager
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState

STALE_S: Final = 5.0
"""After this long without a sample, the demand is unknown."""

SETTLE_S: Final = 10.0
"""Samples are dropped for this long after a change, or for a quarter of the down window if that is shorter. The queue
from the pause, and the prefill of the requests that moved, are not demand."""

RETRY_S, MAX_RETRY_S = 30.0, 600.0
"""The first and the longest delay after a failed operation."""

ACCOUNTING_S: Final = 10.0
"""The saved GPU time advances in these steps. Each is in a snapshot, so the counter never falls at a failover."""

NO_SAMPLE: Final = "no recent sample of the load"


@dataclass
class Autoscaler:
    _core: ControllerState
    _shutdown: Shutdown
    _capacity: CapacityManager
    _respread: RespreadManager
    _planned: PlannedChanges
    _operations: OperationManager
    _enabled: bool = True
    _policy: AutoscalePolicy = field(default_factory=lambda: AutoscalePolicy(0, 0, 0.0))  # gets its limits later
    _demand: float | None = None  # the policy's last average; None after a reset
    _recommended: int | None = None  # None while the current size is to stay
    _is_unmet: bool = False  # the recommendation differed from the size when it was last compared
    _reason: str = NO_SAMPLE
    _sampled_at: float = -math.inf
    _disturbed_at: float = -math.inf
    _epoch: int = 0  # the last one that the demand history applies to
    _operation: Operation | None = None  # its own, until the result has been seen
    _num_operations: int = 0
    _failures: int = 0  # consecutive
    _retry_at: float = -math.inf
    _recorded: tuple[int | None, str] | None = None  # the last recommendation that was only recorded, and why
    _ranks_per_worker: int = 0  # the most that a worker node has offered; it must be known when none is left
    _gpu_seconds_saved: float = 0.0
    _spare_gpus: float = 0.0  # since `_accounted_at`
    _accounted_at: float = 0.0

    def __post_init__(self) -> None:
        self.note_worker_size()

    # Operators

    def switch(self, enabled: bool, cause: str = "an operator's request") -> None:
        if self._core.policy.autoscale is None or enabled == self._enabled:
            return
        self._enabled, self._failures, self._retry_at = enabled, 0, -math.inf
        self._core.record_event("autoscale_switched", enabled=enabled, reason=cause)
        self._forget_demand()

    def cancel_if_paused(self) -> None:
        if reason := self._pause_reason if self._applies_sizes else "autoscaling is off":
            self._operations.cancel_automatic(reason)

    def on_manual_scale(self) -> None:
        if self._applies_sizes:
            self.switch(False, "a manual scale operation")

    @property
    def _applies_sizes(self) -> bool:
        return (config := self._core.policy.autoscale) is not None and config.mode == "on"

    @property
    def _pause_reason(self) -> str | None:
        if not self._enabled:
            return "paused by an operator; `elastic-daemon autoscale on` resumes it"
        if not self._capacity.automation_enabled:
            return "automation is off"
        return "the daemon is stopping" if self._shutdown.is_requested else None

    # Decisions

    def advance(self) -> None:
        """Follow the other components. This runs after every event."""
        core = self._core
        if core.policy.autoscale is None:
            self._spare_gpus = 0.0
            return
        if self._operation is not None and self._operation.result is not None:
            self._on_result(self._operation)
        if self._operation is None and core.epoch != self._epoch:  # a fault or an operator has changed the group
            self._epoch = core.epoch
            if not self._is_unmet:  # otherwise every absent rank would be replaced, whatever the demand
                self._recommended = None
            self._forget_demand()
        if self._pause_reason or (self._operations.is_running and self._operation is None):
            self._recommended = None
        if self._disturbance():
            self._disturbed_at = core.now
        self._account()

    def _on_result(self, operation: Operation) -> None:
        self._operation, self._disturbed_at = None, self._core.now
        if operation.result is p.OperationState.DONE:
            self._failures, self._is_unmet = 0, self._recommended != self._size
            self._epoch += 1  # its own regroup; any further epoch was a fault
        elif not operation.canceled:
            self._retry_at = self._core.now + exponential_backoff(RETRY_S, self._failures, MAX_RETRY_S)
            self._failures += 1

    def _forget_demand(self) -> None:
        self._policy.reset()
        self._demand = None

    def _disturbance(self) -> str | None:
        capacity = self._capacity
        if self._operations.is_running:
            return "an operation is running"
        is_node_draining = any(capacity.ranks_on(node, *SERVING_STATES) for node in capacity.gpus.leaving_nodes)
        return "the group is changing" if is_node_draining or not self._planned.is_stable else None

    def on_sample(self, sample: p.LoadSampled) -> None:
        core, config, policy = self._core, self._core.policy.autoscale, self._policy
        if config is None or sample.ranks != len(core.serving_ranks) - len(core.ranks.ids_in(RankState.DRAINING)):
            return  # it was taken in another group
        if core.now - self._sampled_at > STALE_S:
            self._forget_demand()
        self._sampled_at = core.now
        policy.min_ranks, policy.max_ranks = self._min_ranks(config), core.policy.max_ranks
        policy.down_window_s = config.down_window_s
        size, disturbance = self._size, self._disturbance()
        if disturbance or core.now < self._disturbed_at + min(SETTLE_S, config.down_window_s / 4):
            if self._demand is not None:  # repeat the last demand, or a long start would use up the down window
                policy.recommend(core.now, self._demand, size)
            if self._operation is None:
                self._reason = disturbance or "waiting for the load to settle after a change"
            return
        # A size that could not be applied falls as slowly as a real one, or an external scaler would flap.
        assumed = max(size, self._recommended or 0) if self._applies_sizes else self._recommended or size
        advice = policy.recommend(core.now, demand_in_ranks(sample, config.ttft_s, config.itl_s), assumed)
        self._demand, self._reason = advice.demand, advice.reason
        if self._pause_reason:
            return
        self._recommended, self._is_unmet = advice.ranks, advice.ranks != size
        if not self._applies_sizes:
            if advice.ranks != assumed:
                self._record("autoscale_recommended")
            return
        # GPUs that arrive after the peak has passed are not used just because they were asked for.
        target = min(advice.ranks, max(size, policy.min_ranks, math.ceil(advice.demand)))
        if target == size:
            self._recorded = None
        elif not self._respread.is_busy:
            self._resize(target, sample)

    def _min_ranks(self, config: AutoscaleConfig) -> int:
        return max(config.min_ranks, self._core.policy.min_ranks)

    @property
    def _size(self) -> int:
        """The number of wanted ranks that serve, or will without outside help."""
        capacity, serving = self._capacity, self._core.ranks.ids_in(*SERVING_STATES)
        return sum(rank in serving or capacity.is_returning(rank) for rank in capacity.wanted)

    def _resize(self, target: int, sample: p.LoadSampled) -> None:
        core, size = self._core, self._size
        if core.now < self._retry_at:
            return self._block("waiting to retry after a failed operation")
        if target > size:
            ranks, obstacle = self._pick_new_ranks(target - size)
        elif obstacle := self._shrink_obstacle(target, sample):
            ranks = ()
        else:
            ranks = self._pick_ranks_to_retire(size - target)
        if not ranks:
            return self._block(obstacle)
        self._num_operations += 1
        name = f"auto-{core.epoch}-{self._num_operations}"  # each supervisor begins a new epoch
        reached = size + len(ranks) if target > size else target
        self._recorded = None
        self._record("autoscale_decided", target=reached, operation=name)
        self._operation = self._operations.start_automatic(name, ranks)

    def _block(self, obstacle: str) -> None:
        if self._recorded != (self._recommended, obstacle):
            self._recorded = self._recommended, obstacle
            self._record("autoscale_blocked", why=obstacle)
        self._reason = f"{self._reason}; blocked: {obstacle}"

    def _record(self, name: str, **fields: object) -> None:
        figures = {"ranks": self._size, "recommended": self._recommended, "demand": round(self._demand or 0.0, 2)}
        self._core.record_event(name, **figures, **fields, reason=self._reason)

    def _pick_new_ranks(self, count: int) -> tuple[tuple[int, ...], str]:
        """Return up to `count` unused rank ids, and the reason if there are none. Absent ranks keep their ids."""
        capacity, gpus, policy = self._capacity, self._capacity.gpus, self._core.policy
        if any(map(capacity.is_returning, self._core.ranks.ids_in(RankState.STARTING, RankState.STANDBY))):
            return (), "a rank is restarting"  # it would have to wait for the new ones, since they join together
        taken = capacity.wanted | capacity.left_out.keys()
        unused = [rank for rank in range(policy.max_ranks) if rank not in taken]
        count = min(count, policy.max_ranks - len(taken))
        if count <= 0:
            return (), "the other ranks up to --max-ranks are drained, excluded or lost"
        if gpus.is_known:
            absent = filter(capacity.is_returning, capacity.wanted - self._core.ranks.ids_in(*ALIVE_STATES))
            count = min(count, gpus.count_spare(absent, self._core.now))
        return tuple(unused[:count]), f"no usable GPU: {gpus.shortage_reason}"

    def _shrink_obstacle(self, target: int, sample: p.LoadSampled) -> str:
        if not self._core.ranks.ids_in(*SERVING_STATES) >= self._capacity.wanted:
            return "ranks are missing"
        if sample.kv_caches > target or sample.running > target * sample.batch_slots:
            return "the running requests would not fit into the remaining ranks"
        return ""

    def _pick_ranks_to_retire(self, count: int) -> tuple[int, ...]:
        """Pick suspect ranks, then those of the emptiest worker nodes, then the head node's.

        Among equal nodes the highest ordinal goes first, because a StatefulSet removes that pod.
        """
        ranks = self._core.ranks
        nodes = {rank: self._capacity.gpus.rank_node(rank) for rank in self._capacity.wanted}
        suspects = ranks.ids_in(RankState.SUSPECT)
        sizes = Counter(node for rank, node in nodes.items() if rank not in suspects)

        def priority(rank: int) -> tuple[bool, bool, int, int, str, int]:
            node = nodes[rank]
            return rank in suspects, bool(node), -sizes[node], len(node), node, rank

        return tuple(sorted(sorted(nodes, key=priority, reverse=True)[:count]))

    # Reports

    def _ranks_needing_gpus(self) -> int:
        """The ranks that have GPUs or are recommended. Absent ranks count, since they are to return."""
        capacity = self._capacity
        present = len(capacity.wanted | self._core.ranks.ids_in(*ALIVE_STATES))
        recommended = (self._recommended or 0) + len(capacity.wanted & capacity.left_out.keys())
        return max(present, min(recommended, self._core.policy.max_ranks))

    def _account(self) -> None:
        core, gpus = self._core, self._capacity.gpus
        spare_gpus = max(core.policy.max_ranks - self._ranks_needing_gpus(), 0) * gpus.gpus_per_rank
        if spare_gpus != self._spare_gpus or core.now >= self._accounted_at + ACCOUNTING_S:
            self._gpu_seconds_saved += self._spare_gpus * (core.now - self._accounted_at)
            self._spare_gpus, self._accounted_at = spare_gpus, core.now

    def note_worker_size(self) -> None:
        offered = (ranks for node, ranks in self._capacity.gpus.capacity_by_node().items() if node)
        self._ranks_per_worker = max((self._ranks_per_worker, *offered))

    def _recommended_hosts(self) -> int:
        """Return the worker nodes that are needed, and never fewer than still have ranks."""
        gpus, needed = self._capacity.gpus, self._ranks_needing_gpus()
        nodes = {gpus.rank_node(rank) for rank in self._core.ranks.ids_in(*ALIVE_STATES)} - gpus.leaving_nodes - {""}
        offered = gpus.capacity_by_node()
        on_workers = needed - offered.get("", 0) if gpus.is_known else 0
        # Until a worker node has reported its size, ask for one at a time.
        by_size = math.ceil(on_workers / (self._ranks_per_worker or max(on_workers, 1)))
        # A node that has lost a GPU holds fewer ranks than its size suggests.
        is_short = gpus.worker_nodes >= nodes and on_workers > sum(offered.get(node, 0) for node in nodes)
        return max(by_size, len(nodes) + is_short)

    def report(self) -> p.AutoscaleReport | None:
        core, config = self._core, self._core.policy.autoscale
        if config is None:
            return None
        is_fresh = core.now - self._sampled_at <= STALE_S
        return p.AutoscaleReport(
            mode=str(config.mode),
            enabled=self._enabled,
            demand_ranks=round(self._demand, 2) if is_fresh and self._demand is not None else None,
            recommended_ranks=self._recommended or len(self._capacity.wanted),
            recommended_hosts=self._recommended_hosts(),
            ranks=len(core.serving_ranks),
            min_ranks=self._min_ranks(config),
            max_ranks=core.policy.max_ranks,
            gpu_hours_saved=self._gpu_seconds_saved / 3600,
            reason=self._pause_reason or (self._reason if is_fresh else NO_SAMPLE),
        )

    # Failover

    def snapshot(self) -> p.AutoscaleSnapshot | None:
        if self._core.policy.autoscale is None:
            return None
        recommended = self._recommended if self._is_unmet else None
        return p.AutoscaleSnapshot(self._enabled, self._gpu_seconds_saved, recommended, self._ranks_per_worker)

    def restore(self, saved: p.AutoscaleSnapshot | None) -> None:
        """Continue from a snapshot. The demand history is not in it, so the down window starts again."""
        if saved is not None:
            self._enabled, self._gpu_seconds_saved = saved.enabled, saved.gpu_seconds_saved
            self._recommended, self._ranks_per_worker = saved.recommended, saved.ranks_per_worker
            self._is_unmet = saved.recommended is not None
