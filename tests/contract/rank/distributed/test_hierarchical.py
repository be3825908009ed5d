"""The two-stage exchange gives correct results, and sends each row to each other node only once."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from elastic_daemon.rank.distributed.hierarchical import HierarchicalExchange
from elastic_daemon.rank.distributed.host_group import CompletedWork

pytestmark = pytest.mark.contract

WIDTH = 3
NODES = [(0, 1), (0, 0, 1, 1), (0, 0, 0, 1), (0, 1, 1, 1, 2), (1, 0, 1, 0, 0), (0, 0, 1, 1, 2, 2, 2)]
COUNTS = [(2, 2, 2, 2, 2, 2, 2), (3, 0, 5, 1, 0, 2, 4), (0, 0, 1, 0, 0, 0, 0)]


class FakeNetwork:
    """An all-to-all between threads that counts the rows that cross from one node to another."""

    def __init__(self, nodes: tuple[int, ...]) -> None:
        self.nodes = nodes
        self.crossed: list[int] = []  # a list, because threads would race on a sum
        self._sent: dict[int, list[torch.Tensor]] = {}
        self._barrier = threading.Barrier(len(nodes), timeout=20)

    def _alltoall(self, rank, output, tensor, recv_splits, send_splits):
        assert (len(tensor), len(output)) == (sum(send_splits), sum(recv_splits))
        self.crossed.extend(rows for peer, rows in enumerate(send_splits) if self.nodes[peer] != self.nodes[rank])
        self._sent[rank] = list(tensor.split(send_splits))
        self._barrier.wait()
        parts = [self._sent[peer][rank] for peer in range(len(recv_splits))]
        assert [len(part) for part in parts] == recv_splits
        output.copy_(torch.cat(parts))
        self._barrier.wait()
        return CompletedWork()

    def run(self, body: Callable[[HierarchicalExchange, Any, int], torch.Tensor]) -> list[torch.Tensor]:
        """Run `body` for all ranks concurrently, and return their results."""

        def run_rank(rank: int) -> torch.Tensor:
            group = SimpleNamespace(alltoall_base=partial(self._alltoall, rank))
            return body(HierarchicalExchange(self.nodes, rank), group, rank)

        with ThreadPoolExecutor(len(self.nodes)) as threads:
            return list(threads.map(run_rank, range(len(self.nodes))))


@pytest.mark.parametrize("nodes", NODES, ids=str)
@pytest.mark.parametrize("counts", COUNTS, ids=str)
def test_all_gather(nodes: tuple[int, ...], counts: tuple[int, ...]) -> None:
    counts, network = counts[: len(nodes)], FakeNetwork(nodes)
    all_rows = torch.randn(sum(counts), WIDTH)
    results = network.run(
        lambda exchange, group, rank: exchange.all_gather(group, all_rows.split(counts)[rank], counts)
    )
    assert all(torch.equal(result, all_rows) for result in results)
    assert sum(network.crossed) == sum(counts) * (len(set(nodes)) - 1), "each row goes to each other node once"


@pytest.mark.parametrize("nodes", NODES, ids=str)
@pytest.mark.parametrize("counts", COUNTS, ids=str)
def test_reduce_scatter(nodes: tuple[int, ...], counts: tuple[int, ...]) -> None:
    counts, network = counts[: len(nodes)], FakeNetwork(nodes)
    parts = torch.randn(len(nodes), sum(counts), WIDTH, dtype=torch.float64)
    results = network.run(lambda exchange, group, rank: exchange.reduce_scatter(group, parts[rank], counts))
    for result, expected in zip(results, parts.sum(dim=0).split(counts), strict=True):
        torch.testing.assert_close(result, expected)
    assert sum(network.crossed) == sum(counts) * (len(set(nodes)) - 1), "each row gets one sum from each other node"
