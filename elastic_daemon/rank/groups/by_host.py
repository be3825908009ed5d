"""Exchange among CPU ranks of several hosts in two steps, so that nothing crosses from one host to another twice.

On each host every rank elsewhere has one that speaks for it: it takes what comes from there for all of its host, and
sends back what its host has to say, summed up.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch


class ByHost:
    """Of one rank, at `position` in a group whose ranks are on `hosts` (any numbers, one for each rank)."""

    def __init__(self, hosts: Sequence[int], position: int) -> None:
        self.hosts, self._position = tuple(hosts), position
        self._on: dict[int, list[int]] = {host: [] for host in sorted(set(hosts))}
        for rank, host in enumerate(hosts):
            self._on[host].append(rank)
        self._here = self._on[hosts[position]]
        self._served = self._served_by(position)
        self._order = lru_cache(4)(self._make_order)

    def speaker(self, host: int, rank: int) -> int:
        """Who speaks on `host` for a rank: on its own host it does so itself."""
        there = self._on[host]
        return rank if self.hosts[rank] == host else there[self._on[self.hosts[rank]].index(rank) % len(there)]

    def _served_by(self, position: int) -> list[int]:
        """Ranks that it speaks for, itself included, ascending."""
        return [rank for rank in range(len(self.hosts)) if self.speaker(self.hosts[position], rank) == position]

    def gather(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """The rows of all ranks. `counts`: rows of each rank."""
        ranks = len(self.hosts)
        elsewhere = [self.speaker(host, self._position) for host in self._on if host != self.hosts[self._position]]
        sent = [len(tensor) * (rank in elsewhere) for rank in range(ranks)]
        come = [counts[rank] * (rank in self._served and rank != self._position) for rank in range(ranks)]
        received = tensor.new_zeros((sum(come), *tensor.shape[1:]))
        group.alltoall_base(received, torch.cat([tensor] * len(elsewhere)), come, sent).wait()
        before = sum(come[: self._position])
        block = torch.cat([received[:before], tensor, received[before:]])

        sent = [len(block) * (rank in self._here) for rank in range(ranks)]
        everybody = tensor.new_zeros((sum(counts), *tensor.shape[1:]))
        group.alltoall_base(everybody, torch.cat([block] * len(self._here)), self._rows_spoken_for(counts), sent).wait()
        return torch.empty_like(everybody).index_copy_(0, self._order(tuple(counts)), everybody)

    def reduce(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """The sum over all ranks of the rows [total rows, width] that are this rank's. `counts`: rows of each rank."""
        ranks, own, host = len(self.hosts), counts[self._position], self.hosts[self._position]
        sent = self._rows_spoken_for(counts)
        total = sent[self._position]
        come = [total * (rank in self._here) for rank in range(ranks)]
        parts = tensor.new_zeros((total * len(self._here), tensor.shape[1]))
        group.alltoall_base(parts, tensor[self._order(tuple(counts))], come, sent).wait()
        sums = parts.view(len(self._here), total, tensor.shape[1]).sum(dim=0)

        before = sum(counts[rank] for rank in self._served if rank < self._position)
        others = torch.cat([sums[:before], sums[before + own :]])
        sent = [counts[rank] * (rank in self._served and rank != self._position) for rank in range(ranks)]
        speakers = [self.speaker(other, self._position) for other in self._on if other != host]
        come = [own * (rank in speakers) for rank in range(ranks)]
        parts = tensor.new_zeros((own * len(speakers), tensor.shape[1]))
        group.alltoall_base(parts, others, come, sent).wait()
        return sums[before : before + own] + parts.view(len(speakers), own, tensor.shape[1]).sum(dim=0)

    def _rows_spoken_for(self, counts: Sequence[int]) -> list[int]:
        """By each rank, on this host."""
        rows = [0] * len(counts)
        for rank, count in enumerate(counts):
            rows[self.speaker(self.hosts[self._position], rank)] += count
        return rows

    def _make_order(self, counts: tuple[int, ...]) -> torch.Tensor:
        """Rows by who speaks for them here. It is the same for all layers of a step."""
        starts = [sum(counts[:rank]) for rank in range(len(counts))]
        ranks = sorted(range(len(counts)), key=lambda rank: (self.speaker(self.hosts[self._position], rank), rank))
        rows = [row for rank in ranks for row in range(starts[rank], starts[rank] + counts[rank])]
        return torch.tensor(rows, dtype=torch.int64)
