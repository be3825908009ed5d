"""Ranks on several hosts: all get what they should, and nothing crosses from one host to another twice."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch

from elastic_daemon.rank.distributed.epoch_groups import CompletedWork
from elastic_daemon.rank.distributed.host_group import HierarchicalExchange

pytestmark = pytest.mark.contract

WIDTH = 3
HOSTS = [(0, 1), (0, 0, 1, 1), (0, 0, 0, 1), (0, 1, 1, 1, 2), (1, 0, 1, 0, 0), (0, 0, 1, 1, 2, 2, 2)]
COUNTS = [(2, 2, 2, 2, 2, 2, 2), (3, 0, 5, 1, 0, 2, 4), (0, 0, 1, 0, 0, 0, 0)]


class Wires:
    """Carries what all ranks of a group send in the same moment, each in a thread of its own."""

    def __init__(self, hosts: tuple[int, ...]) -> None:
        self.hosts = hosts
        self.crossed: list[int] = []
        """Rows that have gone from one host to another. Threads would lose some in a sum."""
        self._sent: dict[int, list[torch.Tensor]] = {}
        self._all = threading.Barrier(len(hosts), timeout=20)

    def end_of(self, rank: int) -> Any:
        wires = self

        class End:
            def alltoall_base(
                self, output: torch.Tensor, tensor: torch.Tensor, come: list[int], sent: list[int]
            ) -> CompletedWork:
                assert (len(tensor), len(output)) == (sum(sent), sum(come))
                wires._sent[rank] = list(tensor.split(sent))
                wires._all.wait()
                parts = [wires._sent[other][rank] for other in range(len(come))]
                assert [len(part) for part in parts] == come
                output.copy_(torch.cat(parts))
                wires._all.wait()
                return CompletedWork()

        return End()

    def run(self, body: Callable[[HierarchicalExchange, Any, int], torch.Tensor]) -> list[torch.Tensor]:
        """What each rank comes to."""
        found: dict[int, torch.Tensor] = {}

        def rank(position: int) -> None:
            found[position] = body(HierarchicalExchange(self.hosts, position), self.end_of(position), position)

        threads = [threading.Thread(target=rank, args=(position,)) for position in range(len(self.hosts))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
        return [found[position] for position in range(len(self.hosts))]


class Counted(Wires):
    def end_of(self, rank: int) -> Any:
        end = super().end_of(rank)
        exchange = end.alltoall_base

        def counted(output: torch.Tensor, tensor: torch.Tensor, come: list[int], sent: list[int]) -> CompletedWork:
            self.crossed.extend(rows for other, rows in enumerate(sent) if self.hosts[other] != self.hosts[rank])
            done: CompletedWork = exchange(output, tensor, come, sent)
            return done

        end.alltoall_base = counted
        return end


@pytest.mark.parametrize("hosts", HOSTS, ids=str)
@pytest.mark.parametrize("counts", COUNTS, ids=str)
def test_all_get_the_rows_of_all(hosts: tuple[int, ...], counts: tuple[int, ...]) -> None:
    counts, wires = counts[: len(hosts)], Counted(hosts)
    everything = torch.randn(sum(counts), WIDTH)
    found = wires.run(lambda own, group, rank: own.all_gather(group, everything.split(counts)[rank], counts))
    assert all(torch.equal(one, everything) for one in found)
    assert sum(wires.crossed) == sum(counts) * (len(set(hosts)) - 1), "once to each other host"


@pytest.mark.parametrize("hosts", HOSTS, ids=str)
@pytest.mark.parametrize("counts", COUNTS, ids=str)
def test_each_gets_the_sum_for_its_own_rows(hosts: tuple[int, ...], counts: tuple[int, ...]) -> None:
    counts, wires = counts[: len(hosts)], Counted(hosts)
    parts = torch.randn(len(hosts), sum(counts), WIDTH, dtype=torch.float64)
    found = wires.run(lambda own, group, rank: own.reduce_scatter(group, parts[rank], counts))
    for one, expected in zip(found, parts.sum(dim=0).split(counts), strict=True):
        torch.testing.assert_close(one, expected)
    assert sum(wires.crossed) == sum(counts) * (len(set(hosts)) - 1), "a sum from each other host"
