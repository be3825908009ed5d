"""Two-stage all-gather and reduce-scatter for CPU ranks on several nodes, so that no data crosses the network twice.

Every rank has one proxy on each other node. The proxy shares the rank's rows within that node, and sends back the sum
of the node's results for those rows. On its own node, a rank is its own proxy.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch


class HierarchicalExchange:
    """One rank's side of the exchange. `nodes` has the node id of each rank, and `counts` always the rows of each."""

    def __init__(self, nodes: Sequence[int], group_rank: int) -> None:
        self.nodes, self._group_rank = tuple(nodes), group_rank
        self._ranks = range(len(nodes))
        self._ranks_by_node = {node: [r for r in self._ranks if nodes[r] == node] for node in sorted(set(nodes))}
        own_node = nodes[group_rank]
        self._local_ranks = self._ranks_by_node[own_node]
        self._local_proxies = [self.get_proxy_rank(own_node, rank) for rank in self._ranks]
        self._remote_proxies = [self.get_proxy_rank(n, group_rank) for n in self._ranks_by_node if n != own_node]
        self._proxied_ranks = [r for r in self._ranks if self._local_proxies[r] == group_rank and r != group_rank]
        self._row_order = lru_cache(4)(self._make_row_order)  # the same for all layers of a step

    def get_proxy_rank(self, node: int, rank: int) -> int:
        candidates = self._ranks_by_node[node]
        return candidates[self._ranks_by_node[self.nodes[rank]].index(rank) % len(candidates)]

    def all_gather(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """Return the rows of all ranks, in rank order."""
        send_splits = self._splits(len(tensor), self._remote_proxies)
        recv_splits = self._proxied_splits(counts)
        received = _all_to_all(group, torch.cat([tensor] * len(self._remote_proxies)), recv_splits, send_splits)
        offset = sum(recv_splits[: self._group_rank])
        block = torch.cat([received[:offset], tensor, received[offset:]])

        send_splits, recv_splits = self._splits(len(block), self._local_ranks), self._rows_per_proxy(counts)
        gathered = _all_to_all(group, torch.cat([block] * len(self._local_ranks)), recv_splits, send_splits)
        return torch.empty_like(gathered).index_copy_(0, self._row_order(tuple(counts)), gathered)

    def reduce_scatter(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """Sum `tensor` [total rows, width] over all ranks and return this rank's rows."""
        own_rows, width = counts[self._group_rank], tensor.shape[1]
        send_splits = self._rows_per_proxy(counts)
        block_rows = send_splits[self._group_rank]
        recv_splits = self._splits(block_rows, self._local_ranks)
        parts = _all_to_all(group, tensor[self._row_order(tuple(counts))], recv_splits, send_splits)
        sums = parts.view(len(self._local_ranks), block_rows, width).sum(dim=0)

        send_splits, recv_splits = self._proxied_splits(counts), self._splits(own_rows, self._remote_proxies)
        start = sum(send_splits[: self._group_rank])
        parts = _all_to_all(group, torch.cat([sums[:start], sums[start + own_rows :]]), recv_splits, send_splits)
        return sums[start : start + own_rows] + parts.view(len(self._remote_proxies), own_rows, width).sum(dim=0)

    def _splits(self, rows: int, peers: Sequence[int]) -> list[int]:
        return [rows * (rank in peers) for rank in self._ranks]

    def _proxied_splits(self, counts: Sequence[int]) -> list[int]:
        return [counts[rank] * (rank in self._proxied_ranks) for rank in self._ranks]

    def _rows_per_proxy(self, counts: Sequence[int]) -> list[int]:
        rows = [0] * len(counts)
        for proxy, count in zip(self._local_proxies, counts, strict=True):
            rows[proxy] += count
        return rows

    def _make_row_order(self, counts: tuple[int, ...]) -> torch.Tensor:
        """Return the row indices, sorted by their proxy on this node."""
        starts = [sum(counts[:rank]) for rank in self._ranks]
        ranks = sorted(self._ranks, key=self._local_proxies.__getitem__)
        rows = [row for rank in ranks for row in range(starts[rank], starts[rank] + counts[rank])]
        return torch.tensor(rows, dtype=torch.int64)


def _all_to_all(group: Any, tensor: torch.Tensor, recv_splits: list[int], send_splits: list[int]) -> torch.Tensor:
    output = tensor.new_zeros((sum(recv_splits), *tensor.shape[1:]))
    group.alltoall_base(output, tensor, recv_splits, send_splits).wait()
    return output
