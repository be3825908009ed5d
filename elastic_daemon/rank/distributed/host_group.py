"""Exchange among CPU ranks of several hosts in two steps, so that nothing crosses from one host to another twice.

On each host every rank elsewhere has one that speaks for it: it takes what comes from there for all of its host, and
sends back what its host has to say, summed up.

The connections of one epoch for tensors in host memory: what ranks on CPUs compute, and what engines agree on.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch.distributed import AllreduceOptions, PrefixStore, ReduceOp, Store

from elastic_daemon.errors import PeerLost, iter_error_chain
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.socket_mesh import SocketMesh, connect_mesh
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, NullHeartbeatPage
from watchdog.heartbeat.layout import Collective

COLLECTIVE_KINDS = {
    "_allgather_base": Collective.DISPATCH,
    "allgather": Collective.DISPATCH,
    "alltoall_base": Collective.COMBINE,
    "reduce_scatter": Collective.COMBINE,
    "_reduce_scatter_base": Collective.COMBINE,
    "allreduce": Collective.SYNC,
}
"""What each operation counts as in the heartbeat. A rearrangement's exchange of experts is an all-to-all as well."""

SMALL_ALLREDUCE_BYTES = 1 << 16
"""What is at most this large is summed by each member for itself; of anything larger each sums a part."""

REDUCTIONS = ((ReduceOp.SUM, torch.sum), (ReduceOp.MAX, torch.amax), (ReduceOp.MIN, torch.amin))


def find_peer_lost(error: BaseException | None) -> PeerLost | None:
    """What in the chain of `error` says that a member of the group is gone. None: it is a defect of our own."""
    found = [one for one in iter_error_chain(error, include_suppressed=True) if isinstance(one, PeerLost)]
    return found[-1] if found else None


class CompletedWork:
    """A collective that is complete."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class HostProcessGroup:
    """Passes for a torch ProcessGroup where vLLM wants one. Each collective is complete when its method returns, or
    raises PeerLost. Sums are in the order of members, and so the same on all."""

    def __init__(self, mesh: SocketMesh, group_rank: int, group_size: int, page: HeartbeatPage) -> None:
        """`page`: where collectives are counted and waits beat."""
        self._mesh, self._group_rank, self._group_size, self._page = mesh, group_rank, group_size, page
        self._aborted = False

    @property
    def aborted(self) -> bool:
        """Whether its connections were broken here."""
        return self._aborted

    def size(self) -> int:
        return self._group_size

    def rank(self) -> int:
        return self._group_rank

    def synchronize(self) -> None:
        """Collectives in host memory are complete when they return."""

    def record_completion(self) -> None:
        """So there is nothing to wait for later either."""

    def allreduce(self, tensors: Sequence[torch.Tensor], options: AllreduceOptions | None = None) -> CompletedWork:
        (tensor,) = tensors
        wanted = ReduceOp.SUM if options is None else options.reduceOp
        reduce = next(reduce for operation, reduce in REDUCTIONS if wanted == operation)
        flat, members = tensor.reshape(-1), self._group_size
        with self._track_collective("allreduce"):
            if flat.nbytes <= SMALL_ALLREDUCE_BYTES:
                gathered = flat.new_empty((members, len(flat)))
                self._exchange([_as_memoryview(flat)] * members, _split_rows(gathered))
                reduced = reduce(gathered, dim=0)
            else:
                parts = flat.tensor_split(members)
                own = flat.new_empty((members, len(parts[self._group_rank])))
                self._exchange([_as_memoryview(part) for part in parts], _split_rows(own))
                reduced = torch.empty_like(flat)
                summed = _as_memoryview(reduce(own, dim=0).to(flat.dtype))
                self._exchange([summed] * members, [_as_memoryview(part) for part in reduced.tensor_split(members)])
        tensor.copy_(reduced.view(tensor.shape))
        return CompletedWork()

    def _allgather_base(self, output: torch.Tensor, tensor: torch.Tensor) -> CompletedWork:
        with self._track_collective("_allgather_base"):
            self._exchange([_as_memoryview(tensor)] * self._group_size, _split_rows(output.view(self._group_size, -1)))
        return CompletedWork()

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        """`counts`: the rows of each member."""
        with self._track_collective("allgather"):
            self._exchange([_as_memoryview(tensor)] * self._group_size, _split_rows(output, counts))
        return CompletedWork()

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        """`counts`: the rows of `tensor` whose sums each member gets."""
        parts = tensor.new_empty((self._group_size, *output.shape))
        with self._track_collective("reduce_scatter"):
            self._exchange(_split_rows(tensor, counts), _split_rows(parts))
        torch.sum(parts, dim=0, out=output)
        return CompletedWork()

    def alltoall_base(
        self, output: torch.Tensor, tensor: torch.Tensor, output_splits: list[int], input_splits: list[int]
    ) -> CompletedWork:
        """Splits are rows from and for each member."""
        with self._track_collective("alltoall_base"):
            self._exchange(_split_rows(tensor, input_splits), _split_rows(output, output_splits))
        return CompletedWork()

    def _exchange(self, outgoing: Sequence[memoryview], incoming: Sequence[memoryview]) -> None:
        """One for each member and one from each, itself included."""
        if self._aborted:
            raise PeerLost("the group was aborted")
        own = self._group_rank
        others = [peer for peer in range(self._group_size) if peer != own]
        self._mesh.exchange(
            {peer: outgoing[peer] for peer in others}, {peer: incoming[peer] for peer in others}, self._page.beat
        )
        incoming[own][:] = outgoing[own]

    @contextlib.contextmanager
    def _track_collective(self, name: str) -> Iterator[None]:
        """Around a collective; one that is cut short is never complete."""
        self._page.enter(COLLECTIVE_KINDS[name])
        yield
        self._page.complete(COLLECTIVE_KINDS[name])

    def abort(self) -> int:
        """From any thread. Returns how many connections were open."""
        self._aborted = True
        return self._mesh.shutdown()

    def close(self) -> None:
        self._aborted = True
        self._mesh.shutdown()
        self._mesh.close()


def _as_memoryview(tensor: torch.Tensor) -> memoryview:
    """Its own memory, where it is contiguous."""
    return memoryview(tensor.reshape(-1).view(torch.uint8).numpy())


def _split_rows(tensor: torch.Tensor, rows: Sequence[int] | None = None) -> list[memoryview]:
    """The memory of so many rows each, or of one."""
    everything, width = _as_memoryview(tensor), tensor.nbytes // max(1, len(tensor))
    ends = [width * end for end in accumulate([1] * len(tensor) if rows is None else rows)]
    return [everything[start:end] for start, end in pairwise([0, *ends])]


class HostConnections:
    """The connections among the members of one epoch, for tensors in host memory alone."""

    def __init__(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool] = always_false,
        page: HeartbeatPage | None = None,
    ) -> None:
        """Meet the other members at `store` under `prefix`, unless `is_void()` says meanwhile that nobody waits for it.

        `page`: the heartbeat of this rank, if it has one.

        Raises:
            PeerLost: a member did not show up, or was gone before all were connected; or it was void.
        """
        told = page or NullHeartbeatPage()

        def is_over() -> bool:
            told.beat()  # others may load experts first, for as long as that takes
            return is_aborted()

        try:
            mesh = connect_mesh(PrefixStore(prefix, store), group_rank, group_size, is_over)
        except (OSError, RuntimeError, PeerLost) as error:
            raise PeerLost(f"group {prefix} of {group_size} was not complete: {error}") from error
        self.host = self.device = HostProcessGroup(mesh, group_rank, group_size, told)

    def abort(self) -> int:
        """Free whoever is blocked in a collective of this group. Safe from any thread, and more than once.

        Returns the number of connections that were still open.
        """
        return self.host.abort()

    def close(self) -> None:
        self.host.close()


class HierarchicalExchange:
    """Of one rank, at `position` in a group whose ranks are on `hosts` (any numbers, one for each rank)."""

    def __init__(self, hosts: Sequence[int], group_rank: int) -> None:
        self.hosts, self._group_rank = tuple(hosts), group_rank
        self._ranks_by_node: dict[int, list[int]] = {host: [] for host in sorted(set(hosts))}
        for rank, host in enumerate(hosts):
            self._ranks_by_node[host].append(rank)
        self._local_ranks = self._ranks_by_node[hosts[group_rank]]
        self._proxied_ranks = self._get_proxied_ranks(group_rank)
        self._row_order = lru_cache(4)(self._make_row_order)

    def get_proxy_rank(self, host: int, rank: int) -> int:
        """Who speaks on `host` for a rank: on its own host it does so itself."""
        there = self._ranks_by_node[host]
        return (
            rank if self.hosts[rank] == host else there[self._ranks_by_node[self.hosts[rank]].index(rank) % len(there)]
        )

    def _get_proxied_ranks(self, group_rank: int) -> list[int]:
        """Ranks that it speaks for, itself included, ascending."""
        return [
            rank for rank in range(len(self.hosts)) if self.get_proxy_rank(self.hosts[group_rank], rank) == group_rank
        ]

    def all_gather(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """The rows of all ranks. `counts`: rows of each rank."""
        ranks = len(self.hosts)
        elsewhere = [
            self.get_proxy_rank(host, self._group_rank)
            for host in self._ranks_by_node
            if host != self.hosts[self._group_rank]
        ]
        sent = [len(tensor) * (rank in elsewhere) for rank in range(ranks)]
        come = [counts[rank] * (rank in self._proxied_ranks and rank != self._group_rank) for rank in range(ranks)]
        received = tensor.new_zeros((sum(come), *tensor.shape[1:]))
        group.alltoall_base(received, torch.cat([tensor] * len(elsewhere)), come, sent).wait()
        before = sum(come[: self._group_rank])
        block = torch.cat([received[:before], tensor, received[before:]])

        sent = [len(block) * (rank in self._local_ranks) for rank in range(ranks)]
        everybody = tensor.new_zeros((sum(counts), *tensor.shape[1:]))
        group.alltoall_base(
            everybody, torch.cat([block] * len(self._local_ranks)), self._count_proxied_rows(counts), sent
        ).wait()
        return torch.empty_like(everybody).index_copy_(0, self._row_order(tuple(counts)), everybody)

    def reduce_scatter(self, group: Any, tensor: torch.Tensor, counts: Sequence[int]) -> torch.Tensor:
        """The sum over all ranks of the rows [total rows, width] that are this rank's. `counts`: rows of each rank."""
        ranks, own, host = len(self.hosts), counts[self._group_rank], self.hosts[self._group_rank]
        sent = self._count_proxied_rows(counts)
        total = sent[self._group_rank]
        come = [total * (rank in self._local_ranks) for rank in range(ranks)]
        parts = tensor.new_zeros((total * len(self._local_ranks), tensor.shape[1]))
        group.alltoall_base(parts, tensor[self._row_order(tuple(counts))], come, sent).wait()
        sums = parts.view(len(self._local_ranks), total, tensor.shape[1]).sum(dim=0)

        before = sum(counts[rank] for rank in self._proxied_ranks if rank < self._group_rank)
        others = torch.cat([sums[:before], sums[before + own :]])
        sent = [counts[rank] * (rank in self._proxied_ranks and rank != self._group_rank) for rank in range(ranks)]
        speakers = [self.get_proxy_rank(other, self._group_rank) for other in self._ranks_by_node if other != host]
        come = [own * (rank in speakers) for rank in range(ranks)]
        parts = tensor.new_zeros((own * len(speakers), tensor.shape[1]))
        group.alltoall_base(parts, others, come, sent).wait()
        return sums[before : before + own] + parts.view(len(speakers), own, tensor.shape[1]).sum(dim=0)

    def _count_proxied_rows(self, counts: Sequence[int]) -> list[int]:
        """By each rank, on this host."""
        rows = [0] * len(counts)
        for rank, count in enumerate(counts):
            rows[self.get_proxy_rank(self.hosts[self._group_rank], rank)] += count
        return rows

    def _make_row_order(self, counts: tuple[int, ...]) -> torch.Tensor:
        """Rows by who speaks for them here. It is the same for all layers of a step."""
        starts = [sum(counts[:rank]) for rank in range(len(counts))]
        ranks = sorted(
            range(len(counts)), key=lambda rank: (self.get_proxy_rank(self.hosts[self._group_rank], rank), rank)
        )
        rows = [row for rank in ranks for row in range(starts[rank], starts[rank] + counts[rank])]
        return torch.tensor(rows, dtype=torch.int64)
