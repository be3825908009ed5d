"""The connections of one epoch on GPUs: NCCL for tensors on the device, sockets for what the hosts agree on.

A collective whose peer died does not fail on NCCL: its kernel waits on the device for ever, and the host waits in the
next synchronization. Aborting the communicator from another thread ends the kernel, and the host comes back, with
rubbish in the tensors that the kernel was to fill. So everything that leaves a step is checked against the abort
first: a group is marked as aborted before its kernels are. Nobody waits for the rest of an abort (`nccl_abort.py`).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import structlog
import torch
from torch._C._distributed_c10d import AllgatherOptions, AllToAllOptions, ReduceScatterOptions
from torch.distributed import AllreduceOptions, HashStore, PrefixStore, ProcessGroupNCCL, Store

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.capturable import QueuedGraphs
from elastic_daemon.rank.distributed.graph_nodes import GraphNodes, get_node_disabler
from elastic_daemon.rank.distributed.host_group import COLLECTIVE_KINDS, HostConnections
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.nccl_bindings import AsyncErrorPoller, NcclGroupCalls, make_async_error_reader
from elastic_daemon.rank.distributed.nccl_gpus import stable_nvml_indices
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort, PendingCommunicator, connect_interruptible
from elastic_daemon.rank.distributed.nccl_memory import get_free_gpu_bytes, wait_for_gpu_memory
from elastic_daemon.rank.distributed.store_client import borrow_connection
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.heartbeat.stream_counters import CollectiveCounter
from watchdog.heartbeat.layout import Collective

log = structlog.get_logger(__name__)

REQUIRED_NCCL_ENV = {
    # torch's own watchdog ends a process whose collective fails or lasts too long: here, the survivor's.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_PROPAGATE_ERROR": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # it would switch the first of these on again
    # The host would wait for each collective, also in the capture of a graph, and abort a failed one by itself.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    # The rubbish of a void step would end the survivors.
    "TORCH_NCCL_NAN_CHECK": "0",
    # It would abort the process at an error of the device, before the rank has said what it was.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # It would sleep four times as long, with the lock that every collective takes, when NCCL has found an error.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
    # A batch of collectives would end before its kernel is on the stream.
    "TORCH_NCCL_USE_COMM_NONBLOCKING": "0",
    "NCCL_COMM_BLOCKING": "1",  # it wins over what torch asks for, and torch does not notice
    # Before it aborts, torch would take its memory back from the peers, also from one that hangs.
    "TORCH_NCCL_USE_TENSOR_REGISTER_ALLOCATOR_HOOK": "0",
    # A step without a graph is launched while the graph before it still runs, on the same communicator.
    "NCCL_GRAPH_MIXING_SUPPORT": "1",
}
"""What a rank on a GPU needs in its environment before its first NCCL communicator is made."""

COLLECTIVE_TIMEOUT = timedelta(minutes=10)
"""What NCCL is told. Survivors are freed long before; this is the last resort."""

RENDEZVOUS_TIMEOUT = timedelta(seconds=30)
"""How long NCCL's id is waited for at the store. Who gives it has met the others just before; so this bounds
the life of a thread that was left there."""

WARMUP_COLLECTIVE_BYTES = 1 << 16
"""What each member sends to each in the first collectives, which are there to connect them."""

DEVICE_COLLECTIVE_KINDS = {**COLLECTIVE_KINDS, "allreduce": Collective.COMBINE}
"""The counters of syncs are the host's: a device would write its own numbers over them."""


@dataclass(frozen=True)
class CapturedCollectives:
    """The collectives of a group in the graphs of a step. `counts`: of each kind."""

    counts: Sequence[int]
    nodes: GraphNodes | None


class NcclWork:
    """A collective that was put on a stream. `work` is None where the current stream has it already."""

    def __init__(self, work: Any, on_complete: Callable[[], None]) -> None:
        """`complete`: puts the count of completed collectives on the stream."""
        self._work = work
        self._on_complete = on_complete

    def wait(self, *_: Any) -> bool:
        """Let the stream wait, not the host. Raises PeerLost where torch can say already that it has failed."""
        try:
            waited = self._work is None or bool(self._work.wait())
        except RuntimeError as error:
            raise PeerLost(str(error)) from error
        self._on_complete()
        return waited


def _connect(
    store: Store,
    group_rank: int,
    group_size: int,
    device: torch.device,
    connect_p2p: bool,
    pending: PendingCommunicator[Any],
) -> Any:
    """A group whose first collectives are complete. Waits for members, for ever if one is gone. Raises RuntimeError.

    What a communicator needs for a kind of collective it makes in the first of that kind: so there is one here of each
    that a step has. Later, the main thread would wait there for members. `pairs`: an all-to-all too.
    """
    torch.cuda.set_device(device)  # which is current differs from thread to thread
    options = ProcessGroupNCCL.Options()
    options._timeout = COLLECTIVE_TIMEOUT
    group = ProcessGroupNCCL(store, group_rank, group_size, options)
    try:
        group.eager_connect_single_device(device)
    finally:
        pending.on_created(group)  # also one that has failed: its end would have to be waited for
    group.allreduce([torch.ones(1, device=device)]).wait()
    if group_size > 1:
        sent, received = torch.zeros(2, group_size * WARMUP_COLLECTIVE_BYTES, dtype=torch.uint8, device=device)
        group._allgather_base(received, sent[:WARMUP_COLLECTIVE_BYTES]).wait()
        group._reduce_scatter_base(sent[:WARMUP_COLLECTIVE_BYTES], received).wait()
        uneven = list(received[:-1].split(WARMUP_COLLECTIVE_BYTES))
        own = sent[: len(uneven[group_rank])]
        group.allgather([uneven], [own]).wait()
        group.reduce_scatter([own], [uneven]).wait()
        if connect_p2p:
            group.alltoall_base(
                received, sent, [WARMUP_COLLECTIVE_BYTES] * group_size, [WARMUP_COLLECTIVE_BYTES] * group_size
            ).wait()
    # Not asked for with `query`: that holds the GIL, while the driver may hold it up until an older group is freed.
    first = torch.cuda.Event(blocking=True)
    first.record()
    first.synchronize()
    return group


class NcclProcessGroup:
    """An NCCL process group that another thread may abort. Passes for a torch ProcessGroup where vLLM wants one."""

    def __init__(
        self,
        store: Store,
        group_rank: int,
        group_size: int,
        device: torch.device,
        is_aborted: Callable[[], bool] = always_false,
        counter: CollectiveCounter | None = None,
        connect_p2p: bool = True,
        prefix: str = "",
    ) -> None:
        """Meet the others and make the communicator, first collective included, which does not count.

        `pairs`: connect each member to each other, for experts to move. That takes time and memory for each of them.
        `prefix`: of its names, in a `store` that later groups meet at too.

        Raises:
            PeerLost: NCCL could not connect all members; or `is_void()` said meanwhile that nobody waits for it.
        """
        self._device = device
        self._group_rank, self._group_size = group_rank, group_size
        self._is_aborted = is_aborted
        self._counter = counter
        self._node_disabler = get_node_disabler(device)
        self._capture_nodes: GraphNodes | None = None
        self._queued_graphs = QueuedGraphs()
        self._group_calls = NcclGroupCalls()
        wait_for_gpu_memory(device, group_size, is_aborted)
        try:
            with borrow_connection(store, is_aborted) as own:
                own.set_timeout(RENDEZVOUS_TIMEOUT)
                place = PrefixStore(prefix, own) if prefix else own
                self._group, self._abort = connect_interruptible(
                    partial(_connect, place, group_rank, group_size, device, connect_p2p), is_aborted
                )
        except (RuntimeError, PeerLost) as error:
            raise PeerLost(f"NCCL group of {group_size} was not complete: {error}") from error
        self._async_error = make_async_error_reader(self._group)

    def size(self) -> int:
        return self._group_size

    def rank(self) -> int:
        return self._group_rank

    def mark_aborted(self) -> None:
        """From here on nothing is started, and nothing that was started counts."""
        self._abort.mark_aborted()

    def abort(self) -> bool:
        """Have the kernels of this group ended, which takes milliseconds. Returns whether this call did it."""
        self.mark_aborted()
        self._queued_graphs.skip_collectives_async()
        return self._abort.start()

    @property
    def abort_handle(self) -> NcclAbort:
        """The abort of this group."""
        return self._abort

    def async_error(self) -> int | None:
        """What NCCL has found by itself, 0 for nothing; None when the group is over, or NCCL cannot be asked.

        From any thread. This call never waits for an abort, nor for a collective that is being started.
        """
        return None if self._async_error is None else self._abort.query_unless_aborted(self._async_error.read)

    def synchronize(self) -> None:
        """Wait until all that was started is complete.

        Raises PeerLost if it may not have been completed but aborted, here or by a peer: that is after the fence.
        """
        torch.cuda.current_stream(self._device).synchronize()
        self._raise_if_aborted()

    def record_completion(self) -> Callable[[], None]:
        """What waits as `synchronize` does, for what was started until now alone."""
        behind = torch.cuda.Event()
        behind.record(torch.cuda.current_stream(self._device))

        def wait() -> None:
            behind.synchronize()
            self._raise_if_aborted()

        return wait

    def _raise_if_aborted(self) -> None:
        if self._abort.is_aborted or self._is_aborted():
            raise PeerLost("the group was aborted")

    def close(self) -> None:
        """Abort, and wait until the device is done with what was started: buffers and graphs may go afterwards."""
        self.abort()
        self._queued_graphs.skip_collectives()
        torch.cuda.synchronize(self._device)
        self._group = None

    @contextlib.contextmanager
    def capturing(self) -> Iterator[CapturedCollectives]:
        """Collectives go into CUDA graphs meanwhile. What it yields is complete in the end."""
        self._capture_nodes = GraphNodes(self._node_disabler) if self._node_disabler else None
        try:
            with self._counter.capturing() if self._counter else contextlib.nullcontext(()) as counts:
                yield CapturedCollectives(counts, self._capture_nodes)
        finally:
            self._capture_nodes = None

    @contextlib.contextmanager
    def replaying(self, captured: CapturedCollectives) -> Iterator[None]:
        """The graphs with these collectives are started meanwhile. Raises PeerLost once the group is over."""
        with (
            self._abort.in_use(),
            self._counter.replaying(captured.counts) if self._counter else contextlib.nullcontext(),
        ):
            if captured.nodes:
                self._queued_graphs.add(captured.nodes)
            yield
            if captured.nodes:
                captured.nodes.on_launched()

    def allreduce(self, tensors: Sequence[torch.Tensor], options: AllreduceOptions | None = None) -> NcclWork:
        return self._start("allreduce", tensors, _use_current_stream(options or AllreduceOptions()))

    def _allgather_base(self, output: torch.Tensor, tensor: torch.Tensor) -> NcclWork:
        return self._start("_allgather_base", output, tensor, _use_current_stream(AllgatherOptions()))

    def allgather_batch(self, outputs: Sequence[torch.Tensor], tensors: Sequence[torch.Tensor]) -> NcclWork:
        """In one kernel of NCCL, which counts as one collective."""

        def gather() -> None:
            options = _use_current_stream(AllgatherOptions())
            with self._group_calls.batch():
                for output, tensor in zip(outputs, tensors, strict=True):
                    self._group._allgather_base(output, tensor, options)

        return self._launch_tracked(Collective.DISPATCH, gather)

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> NcclWork:
        """`counts`: the rows of each member. Where they differ, torch has NCCL make a broadcast from each, all in one
        kernel. That is on a stream of its own, and in no graph."""
        return self._start("allgather", [list(output.split_with_sizes(counts))], [tensor])

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> NcclWork:
        """`counts`: the rows of `tensor` whose sums each member gets. Where they differ, it is a reduction to each.

        Sums grow on their way round the ring: with an all-to-all, a member would get its rows once from each other.
        """
        if len(set(counts)) == 1:
            return self._reduce_scatter_base(output, tensor)
        return self._start("reduce_scatter", [output], [list(tensor.split_with_sizes(counts))])

    def alltoall_base(
        self, output: torch.Tensor, tensor: torch.Tensor, output_splits: list[int], input_splits: list[int]
    ) -> NcclWork:
        return self._start(
            "alltoall_base", output, tensor, output_splits, input_splits, _use_current_stream(AllToAllOptions())
        )

    def _reduce_scatter_base(self, output: torch.Tensor, tensor: torch.Tensor) -> NcclWork:
        return self._start("_reduce_scatter_base", output, tensor, _use_current_stream(ReduceScatterOptions()))

    def _start(self, name: str, *arguments: Any) -> NcclWork:
        return self._launch_tracked(DEVICE_COLLECTIVE_KINDS[name], lambda: getattr(self._group, name)(*arguments))

    def _launch_tracked(self, kind: Collective, start: Callable[[], Any]) -> NcclWork:
        with self._abort.in_use(), self._capture_nodes.recording() if self._capture_nodes else contextlib.nullcontext():
            if self._counter is not None:
                self._counter.enter(kind)
            try:
                work = start()
            except RuntimeError as error:
                self._group_calls.end_open_batch()
                raise PeerLost(str(error)) from error
        return NcclWork(work, lambda: self._complete(kind))

    def _complete(self, kind: Collective) -> None:
        if self._counter is not None:
            self._counter.complete(kind)


def _use_current_stream(options: Any) -> Any:
    """On one of its own, a collective would have both streams wait for each other, which takes longer than it does."""
    options.asyncOp = False
    return options


def warm_up_nccl(device: torch.device) -> NcclAbort:
    """Do now what NCCL does once in a process, with a group of this rank alone: later, all members would wait for it.

    Returns the abort of that group, which holds memory of the GPU until it is over. Raises PeerLost if NCCL fails.
    """
    started = time.monotonic()
    with stable_nvml_indices():
        group = NcclProcessGroup(HashStore(), 0, 1, device)
    group.close()
    log.info("nccl_prepared", seconds=round(time.monotonic() - started, 3))
    return group.abort_handle


class NcclConnections:
    """The connections among the members of one epoch on GPUs."""

    def __init__(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        device: torch.device,
        is_aborted: Callable[[], bool] = always_false,
        page: HeartbeatPage | None = None,
        counter: CollectiveCounter | None = None,
        connect_p2p: bool = True,
    ) -> None:
        """Meet the other members at `store` under `prefix`, first over sockets: NCCL has no patience of its own.

        `page`: heartbeat of this rank. What the hosts agree on is counted in it, and NCCL's asynchronous error is
        reported there. `count`: counts collectives on the device, where it can; else the engine core counts steps.
        `pairs`: experts move over this group.

        Raises:
            PeerLost: a member did not show up in time.
        """
        self._host_connections = HostConnections(store, prefix, group_rank, group_size, is_aborted, page)
        self.host = self._host_connections.host
        started, free = time.monotonic(), get_free_gpu_bytes(device)
        try:
            self.device = NcclProcessGroup(
                store, group_rank, group_size, device, is_aborted, counter, connect_p2p, f"{prefix}/nccl"
            )
        except PeerLost:
            self._host_connections.close()
            raise
        self._error_poller = AsyncErrorPoller(self.device.async_error, page) if page is not None else None
        seconds, mib = round(time.monotonic() - started, 3), (free - get_free_gpu_bytes(device)) >> 20
        log.info("nccl_connected", position=group_rank, members=group_size, seconds=seconds, mib=mib)

    def abort(self) -> int:
        """Free whoever is blocked in a collective of either kind. Returns how much was still open."""
        self.device.mark_aborted()  # first: a host that is freed must not go on with tensors of the device
        return self._host_connections.abort() + self.device.abort()

    def close(self) -> None:
        self.device.close()
        if self._error_poller is not None:
            self._error_poller.close()
        self._host_connections.close()
