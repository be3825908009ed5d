"""The controller's timeouts, backoffs and deployment size."""

from dataclasses import dataclass
from typing import Final

from elastic_daemon.controller.placement import minimum_ranks

ABORT_TIMEOUT_S: Final = 5.0
"""Time after the shutdown deadline to send errors for unfinished requests. Each takes 0.5 ms on a busy CPU, and there
may be thousands."""

MAX_BUSY_EXTENSION_S = 120.0
"""The longest fence extension for a busy rank. If the rank turns out to be hung, clients wait this long."""

CHECKPOINT_OUTAGE_TIMEOUT_S = 20.0
"""How long a repair waits for unavailable storage, since a rank that exits takes minutes to restart. The rank cannot
park meanwhile, because its expert table is only consistent after all slots are loaded."""


@dataclass(frozen=True)
class AutoscaleConfig:
    """The autoscaler's configuration. The largest size is `Policy.max_ranks`."""

    mode: str  # "on", or "advise" to only recommend a size
    min_ranks: int
    down_window_s: float = 600.0  # how long the demand must stay low before the group shrinks
    ttft_s: float | None = None  # latency targets, which raise the demand when they are missed
    itl_s: float | None = None


@dataclass(frozen=True)
class Policy:
    """The controller's configuration."""

    target: int  # the initial number of ranks
    experts: int  # per layer
    slots: int  # per rank and layer
    start_timeout_s: float = 300.0  # for a starting rank without progress
    max_ranks: int = 1024
    restore: bool = False  # restart lost ranks
    respread: bool = False  # respread experts after each group change
    host_copies: bool = False  # copy experts that have a single replica to host memory
    kv_pool: bool = False  # ranks keep their KV blocks in host memory that the ranks of a node share
    integrity_checks: bool = False  # ranks check their weights and arithmetic
    replace_nodes: bool = False  # evict a worker node that has lost a GPU
    books_nodes: bool = False  # worker nodes are added to fit the target, so a scale-up waits for its GPUs
    survive_nodes: int = 0  # how many nodes may fail without the loss of an expert
    max_start_attempts: int = 3  # consecutive failures before startup or an operation fails, or a GPU is barred
    drain_timeout_s: float = 30.0  # after this, a rank with a `drain` verdict leaves regardless
    shrink_grace_s: float = 120.0  # how long an automatic shrink waits for requests that cannot move
    spread_delay_s: float = 0.5  # between a group change and its respread, so that requests go first
    spread_timeout_s: float = 60.0
    host_copy_retry_s: float = 5.0  # before missing host copies are requested again; doubles until the group changes
    max_host_copy_retry_s: float = 300.0
    join_delay_s: float = 0.05  # lets ranks that become ready at almost the same time join together
    restart_window_s: float = 60.0  # a rank's losses within this window increase its backoff
    crash_window_s: float = 3600.0  # the same for device errors that kill a serving rank
    restart_backoff_s: float = 0.5  # doubles with each attempt
    max_backoff_s: float = 10.0
    max_start_backoff_s: float = 30.0  # for a rank that keeps failing to start
    max_join_backoff_s: float = 300.0  # for a rank that keeps failing to join, since each attempt pauses the group
    cost_limit_s: float = 4.0  # what a rank may cost its group beyond what it contributes
    cost_backoff_s: float = 30.0  # how long it then stays out; doubles up to `max_join_backoff_s`
    drain_slow_ranks: bool = False  # slowness counts as a cost even without a signal from the rank's GPU
    fault_grace_s: float = 0.5  # how long to wait for a process exit that explains a failed collective
    quiesce_start_timeout_s: float = 10.0  # until a member stops: they serve up to their next sync, and prefill is slow
    quiesce_timeout_s: float = 1.0  # after the first member has stopped, since clients wait from then on
    fence_timeout_s: float = 3.0
    fence_per_layer_s: float = 0.0  # added per MoE layer, whose collectives may be queued on the device
    max_fence_extension_s: float = 30.0  # for ranks that the group cannot serve without
    regroup_timeout_s: float = 3.0  # the minimum; see `next_regroup_timeout`
    load_timeout_s: float = 2.0  # per expert that a rank loads in a regroup, which cannot be interrupted
    load_stall_timeout_s: float = 20.0  # the limit for all of a rank's loads; restarts whenever a rank makes progress
    max_regroup_failures: int = 5  # consecutive, with the same members
    max_fault_streak: int = 10  # consecutive faults without a process exit or a delivered token
    sync_timeout_s: float = 5.0  # for the front end to place all requests after a resume
    hold_timeout_s: float = 60.0  # how long requests are held while the group is unavailable
    abort_timeout_s: float = ABORT_TIMEOUT_S
    frontend_start_timeout_s: float = 180.0
    max_frontend_failed_starts: int = 5  # in a row, within frontend_window_s
    frontend_window_s: float = 60.0
    autoscale: AutoscaleConfig | None = None

    @property
    def min_ranks(self) -> int:
        """The smallest number of ranks that can hold every expert."""
        return minimum_ranks(self.experts, self.slots)

    def can_hold_experts(self, num_ranks: int) -> bool:
        return num_ranks * self.slots >= self.experts

    def too_few_ranks_reason(self, remaining: int) -> str:
        return f"{self.min_ranks} ranks are needed to hold every expert, and {remaining} would remain"

    def backoff(self, failures: int) -> float:
        """Return the delay before the next attempt."""
        return exponential_backoff(self.restart_backoff_s, failures - 1, self.max_backoff_s)

    def start_backoff(self, failures: int, *, in_regroup: bool = False) -> float:
        """Return the delay before restarting a rank that keeps failing, and probably needs an operator's fix."""
        limit_s = self.max_join_backoff_s if in_regroup else self.max_start_backoff_s
        return exponential_backoff(self.restart_backoff_s, failures - 1, limit_s)

    def next_regroup_timeout(self, last_s: float) -> float:
        """Return the timeout for the next regroup, given how long the last one ran.

        Connection time depends on the group size and the network. With a fixed timeout, a slow group would never
        form, and would lose one healthy rank after another.
        """
        return min(max(2 * last_s, self.regroup_timeout_s), 4 * self.regroup_timeout_s)

    def expert_load_timeout(self, num_experts: int) -> float:
        """Return how long a rank may load experts while no rank reports progress."""
        return min(self.load_timeout_s * num_experts, self.load_stall_timeout_s)


def exponential_backoff(base_s: float, doublings: int, limit_s: float) -> float:
    return min(base_s * 2.0 ** min(doublings, 32), limit_s)  # a large exponent would overflow


def count_in_window(times: list[float], now: float, window_s: float) -> int:
    """Add `now` to `times`, drop the entries older than `window_s`, and return how many remain."""
    times[:] = [at for at in (*times, now) if at >= now - window_s]
    return len(times)
