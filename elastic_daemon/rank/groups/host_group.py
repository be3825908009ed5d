"""The connections of one epoch for tensors in host memory: what ranks on CPUs compute, and what engines agree on."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from itertools import accumulate, pairwise

import torch
from torch.distributed import AllreduceOptions, PrefixStore, ReduceOp, Store

from elastic_daemon.errors import PeerLost, chain
from elastic_daemon.rank.groups.leavable import never
from elastic_daemon.rank.groups.mesh import Mesh, meet
from elastic_daemon.rank.heartbeat import NoPage, Page
from watchdog.heartbeat.layout import Collective

KINDS = {
    "_allgather_base": Collective.DISPATCH,
    "allgather": Collective.DISPATCH,
    "alltoall_base": Collective.COMBINE,
    "reduce_scatter": Collective.COMBINE,
    "_reduce_scatter_base": Collective.COMBINE,
    "allreduce": Collective.SYNC,
}
"""What each operation counts as in the heartbeat. A rearrangement's exchange of experts is an all-to-all as well."""

SMALL_BYTES = 1 << 16
"""What is at most this large is summed by each member for itself; of anything larger each sums a part."""

REDUCTIONS = ((ReduceOp.SUM, torch.sum), (ReduceOp.MAX, torch.amax), (ReduceOp.MIN, torch.amin))


def peer_fault(error: BaseException | None) -> PeerLost | None:
    """What in the chain of `error` says that a member of the group is gone. None: it is a defect of our own."""
    found = [one for one in chain(error, suppressed=True) if isinstance(one, PeerLost)]
    return found[-1] if found else None


class Done:
    """A collective that is complete."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class HostProcessGroup:
    """Passes for a torch ProcessGroup where vLLM wants one. Each collective is complete when its method returns, or
    raises PeerLost. Sums are in the order of members, and so the same on all."""

    def __init__(self, mesh: Mesh, position: int, members: int, page: Page) -> None:
        """`page`: where collectives are counted and waits beat."""
        self._mesh, self._position, self._members, self._page = mesh, position, members, page
        self._aborted = False

    @property
    def aborted(self) -> bool:
        """Whether its connections were broken here."""
        return self._aborted

    def size(self) -> int:
        return self._members

    def rank(self) -> int:
        return self._position

    def synchronize(self) -> None:
        """Collectives in host memory are complete when they return."""

    def mark(self) -> None:
        """So there is nothing to wait for later either."""

    def allreduce(self, tensors: Sequence[torch.Tensor], options: AllreduceOptions | None = None) -> Done:
        (tensor,) = tensors
        wanted = ReduceOp.SUM if options is None else options.reduceOp
        reduce = next(reduce for operation, reduce in REDUCTIONS if wanted == operation)
        flat, members = tensor.reshape(-1), self._members
        with self._counted("allreduce"):
            if flat.nbytes <= SMALL_BYTES:
                gathered = flat.new_empty((members, len(flat)))
                self._exchange([_bytes(flat)] * members, _split(gathered))
                reduced = reduce(gathered, dim=0)
            else:
                parts = flat.tensor_split(members)
                own = flat.new_empty((members, len(parts[self._position])))
                self._exchange([_bytes(part) for part in parts], _split(own))
                reduced = torch.empty_like(flat)
                summed = _bytes(reduce(own, dim=0).to(flat.dtype))
                self._exchange([summed] * members, [_bytes(part) for part in reduced.tensor_split(members)])
        tensor.copy_(reduced.view(tensor.shape))
        return Done()

    def _allgather_base(self, output: torch.Tensor, tensor: torch.Tensor) -> Done:
        with self._counted("_allgather_base"):
            self._exchange([_bytes(tensor)] * self._members, _split(output.view(self._members, -1)))
        return Done()

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> Done:
        """`counts`: the rows of each member."""
        with self._counted("allgather"):
            self._exchange([_bytes(tensor)] * self._members, _split(output, counts))
        return Done()

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> Done:
        """`counts`: the rows of `tensor` whose sums each member gets."""
        parts = tensor.new_empty((self._members, *output.shape))
        with self._counted("reduce_scatter"):
            self._exchange(_split(tensor, counts), _split(parts))
        torch.sum(parts, dim=0, out=output)
        return Done()

    def alltoall_base(
        self, output: torch.Tensor, tensor: torch.Tensor, output_splits: list[int], input_splits: list[int]
    ) -> Done:
        """Splits are rows from and for each member."""
        with self._counted("alltoall_base"):
            self._exchange(_split(tensor, input_splits), _split(output, output_splits))
        return Done()

    def _exchange(self, outgoing: Sequence[memoryview], incoming: Sequence[memoryview]) -> None:
        """One for each member and one from each, itself included."""
        if self._aborted:
            raise PeerLost("the group was aborted")
        own = self._position
        others = [peer for peer in range(self._members) if peer != own]
        self._mesh.exchange(
            {peer: outgoing[peer] for peer in others}, {peer: incoming[peer] for peer in others}, self._page.beat
        )
        incoming[own][:] = outgoing[own]

    @contextlib.contextmanager
    def _counted(self, name: str) -> Iterator[None]:
        """Around a collective; one that is cut short is never complete."""
        self._page.enter(KINDS[name])
        yield
        self._page.complete(KINDS[name])

    def abort(self) -> int:
        """From any thread. Returns how many connections were open."""
        self._aborted = True
        return self._mesh.shutdown()

    def close(self) -> None:
        self._aborted = True
        self._mesh.shutdown()
        self._mesh.close()


def _bytes(tensor: torch.Tensor) -> memoryview:
    """Its own memory, where it is contiguous."""
    return memoryview(tensor.reshape(-1).view(torch.uint8).numpy())


def _split(tensor: torch.Tensor, rows: Sequence[int] | None = None) -> list[memoryview]:
    """The memory of so many rows each, or of one."""
    everything, width = _bytes(tensor), tensor.nbytes // max(1, len(tensor))
    ends = [width * end for end in accumulate([1] * len(tensor) if rows is None else rows)]
    return [everything[start:end] for start, end in pairwise([0, *ends])]


class HostGroup:
    """The connections among the members of one epoch, for tensors in host memory alone."""

    def __init__(
        self,
        store: Store,
        prefix: str,
        position: int,
        members: int,
        is_void: Callable[[], bool] = never,
        page: Page | None = None,
    ) -> None:
        """Meet the other members at `store` under `prefix`, unless `is_void()` says meanwhile that nobody waits for it.

        `page`: the heartbeat of this rank, if it has one.

        Raises:
            PeerLost: a member did not show up, or was gone before all were connected; or it was void.
        """
        told = page or NoPage()

        def is_over() -> bool:
            told.beat()  # others may load experts first, for as long as that takes
            return is_void()

        try:
            mesh = meet(PrefixStore(prefix, store), position, members, is_over)
        except (OSError, RuntimeError, PeerLost) as error:
            raise PeerLost(f"group {prefix} of {members} was not complete: {error}") from error
        self.host = self.device = HostProcessGroup(mesh, position, members, told)

    def abort(self) -> int:
        """Free whoever is blocked in a collective of this group. Safe from any thread, and more than once.

        Returns the number of connections that were still open.
        """
        return self.host.abort()

    def close(self) -> None:
        self.host.close()
