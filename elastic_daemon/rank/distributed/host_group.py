"""The process group for CPU tensors: all collectives of CPU ranks, and the engines' state sync on any device.

It runs on `socket_mesh.py`, because gloo's collectives cannot be aborted reliably.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from itertools import accumulate, pairwise

import torch
from torch.distributed import AllreduceOptions, PrefixStore, ReduceOp, Store

from elastic_daemon.errors import PeerLost, iter_error_chain
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.socket_mesh import SocketMesh, connect_mesh
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, NullHeartbeatPage
from watchdog.heartbeat.layout import Collective

SMALL_ALLREDUCE_BYTES = 1 << 16  # up to this size every member reduces the whole tensor; above it, a part each
REDUCTIONS = ((ReduceOp.SUM, torch.sum), (ReduceOp.MAX, torch.amax), (ReduceOp.MIN, torch.amin))


def find_peer_lost(error: BaseException | None) -> PeerLost | None:
    """Return the innermost PeerLost in the exception chain, or None if the error is this rank's own."""
    causes = [cause for cause in iter_error_chain(error, include_suppressed=True) if isinstance(cause, PeerLost)]
    return causes[-1] if causes else None


class CompletedWork:
    """The work handle of a collective that has already completed."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class HostProcessGroup:
    """A duck-typed torch ProcessGroup over a `SocketMesh`.

    Collectives are synchronous and raise PeerLost on failure. They reduce in rank order, so all members get the same
    result. The heartbeat `page` counts them, and keeps beating while they wait.
    """

    def __init__(self, mesh: SocketMesh, group_rank: int, group_size: int, page: HeartbeatPage) -> None:
        self._mesh, self._group_rank, self._group_size, self._page = mesh, group_rank, group_size, page
        self.aborted = False

    def size(self) -> int:
        return self._group_size

    def rank(self) -> int:
        return self._group_rank

    def synchronize(self) -> None:
        """Do nothing: collectives are synchronous."""

    def record_completion(self) -> None:
        """Do nothing: collectives are synchronous."""

    def allreduce(self, tensors: Sequence[torch.Tensor], options: AllreduceOptions | None = None) -> CompletedWork:
        (tensor,) = tensors
        op = ReduceOp.SUM if options is None else options.reduceOp
        reduce = next(reduce for candidate, reduce in REDUCTIONS if op == candidate)
        flat, size = tensor.reshape(-1), self._group_size
        with self._track_collective(Collective.SYNC):
            if flat.nbytes <= SMALL_ALLREDUCE_BYTES:
                gathered = flat.new_empty((size, len(flat)))
                self._exchange([_as_memoryview(flat)] * size, _split_rows(gathered))
                reduced = reduce(gathered, dim=0)
            else:
                parts = flat.tensor_split(size)
                gathered = flat.new_empty((size, len(parts[self._group_rank])))
                self._exchange([_as_memoryview(part) for part in parts], _split_rows(gathered))
                reduced = torch.empty_like(flat)
                own_part = _as_memoryview(reduce(gathered, dim=0).to(flat.dtype))
                self._exchange([own_part] * size, [_as_memoryview(part) for part in reduced.tensor_split(size)])
        tensor.copy_(reduced.view(tensor.shape))
        return CompletedWork()

    def _allgather_base(self, output: torch.Tensor, tensor: torch.Tensor) -> CompletedWork:
        with self._track_collective(Collective.DISPATCH):
            self._exchange([_as_memoryview(tensor)] * self._group_size, _split_rows(output.view(self._group_size, -1)))
        return CompletedWork()

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        with self._track_collective(Collective.DISPATCH):
            self._exchange([_as_memoryview(tensor)] * self._group_size, _split_rows(output, counts))
        return CompletedWork()

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> CompletedWork:
        parts = tensor.new_empty((self._group_size, *output.shape))
        with self._track_collective(Collective.COMBINE):
            self._exchange(_split_rows(tensor, counts), _split_rows(parts))
        torch.sum(parts, dim=0, out=output)
        return CompletedWork()

    def alltoall_base(
        self, output: torch.Tensor, tensor: torch.Tensor, output_splits: list[int], input_splits: list[int]
    ) -> CompletedWork:
        with self._track_collective(Collective.COMBINE):  # also for an expert transfer
            self._exchange(_split_rows(tensor, input_splits), _split_rows(output, output_splits))
        return CompletedWork()

    def _exchange(self, outgoing: Sequence[memoryview], incoming: Sequence[memoryview]) -> None:
        """Send `outgoing[i]` to rank i and receive `incoming[i]` from it, including this rank."""
        if self.aborted:
            raise PeerLost("the group was aborted")
        rank = self._group_rank
        peers = [peer for peer in range(self._group_size) if peer != rank]
        self._mesh.exchange({p: outgoing[p] for p in peers}, {p: incoming[p] for p in peers}, self._page.beat)
        incoming[rank][:] = outgoing[rank]

    @contextlib.contextmanager
    def _track_collective(self, kind: Collective) -> Iterator[None]:
        """Count a collective as entered, and as completed unless it raises."""
        self._page.enter(kind)
        yield
        self._page.complete(kind)

    def find_culprit(self) -> int | None:
        """Return the position of the member that has broken its connections: one peer's, or else this rank's own."""
        closed = self._mesh.find_closed_peers()
        return self._group_rank if self.aborted or len(closed) > 1 else next(iter(closed), None)

    def abort(self) -> int:
        """Break all connections and return how many were open. Thread-safe and idempotent."""
        self.aborted = True
        return self._mesh.shutdown()

    def close(self) -> None:
        self.abort()
        self._mesh.close()


def _as_memoryview(tensor: torch.Tensor) -> memoryview:
    """Return the tensor's bytes, which share its memory only if it is contiguous."""
    return memoryview(tensor.reshape(-1).view(torch.uint8).numpy())


def _split_rows(tensor: torch.Tensor, rows: Sequence[int] | None = None) -> list[memoryview]:
    """Split the tensor's memory into parts of `rows[i]` rows, by default of one row each."""
    memory, width = _as_memoryview(tensor), tensor.nbytes // max(1, len(tensor))
    ends = [width * end for end in accumulate([1] * len(tensor) if rows is None else rows)]
    return [memory[start:end] for start, end in pairwise([0, *ends])]


class HostConnections:
    """The `EpochConnections` of a CPU rank."""

    def __init__(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool] = always_false,
        page: HeartbeatPage | None = None,
    ) -> None:
        """Rendezvous at `store` under `prefix`. Raises PeerLost if a member is missing or `is_aborted()` turns true."""
        heartbeat = page or NullHeartbeatPage()

        def beat_and_check() -> bool:
            heartbeat.beat()  # peers may first spend a long time loading experts
            return is_aborted()

        try:
            mesh = connect_mesh(PrefixStore(prefix, store), group_rank, group_size, beat_and_check)
        except (OSError, RuntimeError, PeerLost) as error:
            raise PeerLost(f"group {prefix} of {group_size} members failed to connect: {error}") from error
        self.host = self.device = HostProcessGroup(mesh, group_rank, group_size, heartbeat)

    def abort(self) -> int:
        return self.host.abort()

    def close(self) -> None:
        self.host.close()
