"""How a planned group's ranks are spread over nodes, and which losses it must survive."""

from __future__ import annotations

import argparse
import math
from dataclasses import dataclass

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import MAX_RANKS


@dataclass(frozen=True)
class Layout:
    """`shards` is the TP size. `min_ranks` is the size at which losses must still be survivable.

    `worker_size` and `head_size` are the ranks that a node has room for. Without the former, one node holds any group.
    """

    ranks: int
    shards: int
    worker_size: int | None
    head_size: int
    min_ranks: int

    @classmethod
    def from_arguments(cls, args: argparse.Namespace) -> Layout:
        """Raise ConfigError. Without `--ranks-per-host`, `--local-ranks` gives the size of each worker node."""
        ranks, shards, local = args.data_parallel_size, args.tensor_parallel_size, args.local_ranks
        if min(ranks, shards) < 1 or max(ranks, shards) > MAX_RANKS:
            raise ConfigError(f"cannot serve on {ranks * shards} GPUs: ranks and TP size go from 1 to {MAX_RANKS}")
        per_host = local if args.ranks_per_host is None else args.ranks_per_host
        if per_host is not None and (per_host < 1 or (local or 0) < 0):
            raise ConfigError(f"--ranks-per-host: a node needs at least 1 rank, got {min(per_host, local or per_host)}")
        min_ranks = ranks if args.autoscale_min_ranks is None else args.autoscale_min_ranks
        if not 1 <= min_ranks <= ranks:
            raise ConfigError(f"--autoscale-min-ranks: expected 1 to --data-parallel-size ({ranks}), got {min_ranks}")
        on_head = local if local and args.ranks_per_host else 0
        return cls(ranks, shards, per_host, on_head, min_ranks)

    @property
    def ranks_per_host(self) -> int:
        return min(self.worker_size or self.ranks, self.ranks)

    @property
    def local_ranks(self) -> int:
        return min(self.head_size, self.ranks)

    def fills_nodes(self, ranks: int) -> bool:
        """Whether a group of this size leaves no GPU of its nodes idle."""
        return not self.worker_size or (ranks >= self.head_size and (ranks - self.head_size) % self.worker_size == 0)

    @property
    def largest_node(self) -> int:
        return max(self.ranks_per_host, self.local_ranks)

    @property
    def nodes(self) -> int:
        """Of those that have ranks."""
        return bool(self.local_ranks) + math.ceil((self.ranks - self.local_ranks) / self.ranks_per_host)


@dataclass(frozen=True)
class Goal:
    """The `losses` of ranks to survive at the minimum size. They stand for whole nodes if there are `hosts`."""

    losses: int
    hosts: int = 0


def requested_goal(args: argparse.Namespace, layout: Layout) -> Goal | None:
    """Return what the flags ask for, if anything. Raises ConfigError."""
    hosts, losses, smallest = args.survive_hosts, args.survive_losses, layout.min_ranks
    if hosts is not None and losses is not None:
        raise ConfigError("--survive-hosts cannot be combined with --survive-losses, which sets the same redundancy")
    if losses is not None and not 0 <= losses < smallest:
        raise ConfigError(f"--survive-losses: expected 0 to {smallest - 1} at {smallest} ranks, got {losses}")
    if hosts is None:
        return None if losses is None else Goal(losses)
    if not (most := (smallest - 1) // layout.largest_node):
        raise ConfigError(f"--survive-hosts: one node has all {smallest} ranks; give a node's size in --ranks-per-host")
    if not 1 <= hosts <= most:
        raise ConfigError(f"--survive-hosts: expected 1 to {most} at {smallest} ranks, got {hosts}")
    return Goal(hosts * layout.largest_node, hosts)
