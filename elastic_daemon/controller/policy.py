"""How patient the controller is, and how large the deployment. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from elastic_daemon.placement import minimum_ranks

ABORT_TIMEOUT_S: Final = 5.0
"""For so much longer than the time to drain, clients are told that their requests have not finished. To tell one takes
half a millisecond on a processor that others want too, and there may be thousands."""

MAX_BUSY_EXTENSION_S = 120.0
"""The most that a busy rank gets: if it hangs after all, clients wait for so long."""

CHECKPOINT_OUTAGE_TIMEOUT_S = 20.0
"""A storage may be away for a moment, and a survivor that ends for that takes minutes to come back. The rank does not
park meanwhile: its table is right again only when all slots are loaded."""


@dataclass(frozen=True)
class Policy:
    """`slots` are per rank and layer, `target` the ranks to begin with. Durations in seconds."""

    target: int
    experts: int
    slots: int
    start_timeout_s: float = 300.0  # process start -> standby
    max_ranks: int = 1024
    restore: bool = False  # whether lost ranks are started again and rejoin
    respread: bool = False  # whether experts are spread anew after each change of the group
    host_copies: bool = False  # whether experts with a single copy get one in host memory
    max_start_attempts: int = 3  # in a row: then a start, an operation or a GPU is given up, as the cause wants it
    drain_timeout_s: float = 30.0  # a rank that the watchdog wants drained leaves after this in any case
    spread_delay_s: float = 0.5  # from a change of the group until its experts are spread anew: requests come first
    spread_timeout_s: float = 60.0
    host_copy_retry_s: float = 5.0  # without word of copies that are missing; doubles while the group stays the same
    max_host_copy_retry_s: float = 300.0
    join_delay_s: float = 0.05  # ranks that are ready almost at once join together
    restart_window_s: float = 60.0  # losses of a rank within it delay its next start
    crash_window_s: float = 3600.0  # the same for errors of its device that end it while it serves
    restart_backoff_s: float = 0.5  # doubles with every further attempt
    max_backoff_s: float = 10.0
    max_start_backoff_s: float = 30.0  # the longest pause between starts of a rank that keeps failing
    max_join_backoff_s: float = 300.0  # the same if no group can be built with it: each try stops all others
    fault_grace_s: float = 0.5  # a fault is often the first sign of a death: how long to wait for the second
    quiesce_timeout_s: float = 1.0  # from the first member that stands still: clients wait from then on
    quiesce_start_timeout_s: float = (
        10.0  # until then: members serve up to their next sync, and steps with prompts are slow
    )
    fence_timeout_s: float = 3.0
    fence_per_layer_s: float = 0.0  # more for each expert layer, whose collectives a device may have queued
    max_fence_extension_s: float = 30.0  # more at the most, for ranks that the others could not serve without
    regroup_timeout_s: float = 3.0  # the least: see `next_regroup_timeout`
    load_timeout_s: float = 2.0  # for each expert that a rank loads first, for which it cannot be interrupted
    load_stall_timeout_s: float = 20.0  # for all of them at the most; that time begins anew whenever a rank gets on
    max_regroup_failures: int = 5  # in a row, with the same members
    max_fault_streak: int = 10  # in a row without a death, before any request got a token
    sync_timeout_s: float = 5.0  # ranks resumed -> the front end has placed every request
    hold_timeout_s: float = 60.0  # how long requests are held while unavailable
    abort_timeout_s: float = ABORT_TIMEOUT_S
    frontend_start_timeout_s: float = 180.0
    max_frontend_exits: int = 5  # within frontend_window_s
    frontend_window_s: float = 60.0

    @property
    def min_ranks(self) -> int:
        """Fewest ranks that hold every expert."""
        return minimum_ranks(self.experts, self.slots)

    def backoff(self, attempt: int) -> float:
        """Before the next try, after `attempt` failed ones."""
        return min(self._exponential_backoff(attempt), self.max_backoff_s)

    def start_backoff(self, failures: int, *, in_regroup: bool = False) -> float:
        """Before the next start of a rank that has failed so often in a row: somebody has to mend something first."""
        return min(
            self._exponential_backoff(failures), self.max_join_backoff_s if in_regroup else self.max_start_backoff_s
        )

    def next_regroup_timeout(self, last_s: float) -> float:
        """For the next regroup, if the last one took so long, or was given up after so long.

        How long a group takes to connect grows with its size and depends on the network. Under a fixed limit one that
        is slow would never be complete, and lose one healthy rank after the other.
        """
        return min(max(2 * last_s, self.regroup_timeout_s), 4 * self.regroup_timeout_s)

    def expert_load_timeout(self, experts: int) -> float:
        """For a rank that has to load so many, while none gets on."""
        return min(self.load_timeout_s * experts, self.load_stall_timeout_s)

    def _exponential_backoff(self, attempt: int) -> float:
        return self.restart_backoff_s * 2.0 ** min(attempt - 1, 32)
