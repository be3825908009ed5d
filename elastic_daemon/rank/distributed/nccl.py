"""Abortable NCCL process groups, and the connections of one epoch on GPUs.

An NCCL collective does not fail when a peer dies: its kernel waits forever, and the host blocks at the next
synchronization. Aborting the communicator from another thread stops the kernel, but leaves garbage in its output. So a
group is marked as aborted before its kernels are stopped, and that mark is checked before any result leaves a step. The
rest of the abort runs in the background (`nccl_lifecycle.py`).

A regroup connects all pairs of ranks, although only expert transfers need that. NCCL would otherwise connect in the
first transfer, uninterruptibly, while clients wait.
"""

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
from elastic_daemon.rank.distributed.host_group import HostConnections
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.distributed.nccl_bindings import AsyncErrorPoller, NcclGroupCalls, make_async_error_reader
from elastic_daemon.rank.distributed.nccl_gpus import stable_nvml_indices
from elastic_daemon.rank.distributed.nccl_lifecycle import (
    NcclAbort,
    PendingCommunicator,
    connect_interruptible,
)
from elastic_daemon.rank.distributed.nccl_memory import get_free_gpu_bytes, wait_for_gpu_memory
from elastic_daemon.rank.distributed.store_client import borrow_connection
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.heartbeat.stream_counters import CollectiveCounter
from watchdog.heartbeat.layout import Collective

log = structlog.get_logger(__name__)

# Must be in a rank's environment before it creates its first communicator.
REQUIRED_NCCL_ENV = {
    # torch's watchdog kills a process whose collective fails or times out, which here is a survivor.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_PROPAGATE_ERROR": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # would turn async error handling back on
    # The host would wait for every collective, even during graph capture, and abort a failed one itself.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_NAN_CHECK": "0",  # the garbage of an aborted step would kill the survivors
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",  # a device error would kill the rank before it is reported
    # After an NCCL error, torch sleeps four times this long while it holds a lock that every collective needs.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
    "TORCH_NCCL_USE_COMM_NONBLOCKING": "0",  # a batch of collectives would return before its kernel is enqueued
    "NCCL_COMM_BLOCKING": "1",  # silently overrides torch's setting
    # Before an abort, torch would deregister its memory from all peers, including a hung one.
    "TORCH_NCCL_USE_TENSOR_REGISTER_ALLOCATOR_HOOK": "0",
    "NCCL_GRAPH_MIXING_SUPPORT": "1",  # an eager step may launch while a graph still runs on the same communicator
}

COLLECTIVE_TIMEOUT = timedelta(minutes=10)  # a last resort: a fence frees survivors much earlier
RENDEZVOUS_TIMEOUT = timedelta(seconds=30)  # for NCCL's unique id; bounds the life of an abandoned connect thread
WARMUP_COLLECTIVE_BYTES = 1 << 16  # per pair of members

COLLECTIVE_KINDS = {
    "_allgather_base": Collective.DISPATCH,
    "allgather": Collective.DISPATCH,
    "alltoall_base": Collective.COMBINE,
    "reduce_scatter": Collective.COMBINE,
    "_reduce_scatter_base": Collective.COMBINE,
    "allreduce": Collective.COMBINE,  # not SYNC: the device would overwrite the counter that the host writes
}


@dataclass(frozen=True)
class CapturedCollectives:
    """A group's collectives in the graphs of one step. `counts` has the number of each kind."""

    counts: Sequence[int]
    nodes: GraphNodes | None


@dataclass
class NcclWork:
    """The work handle of an enqueued collective."""

    work: Any  # None if the collective is already on the current stream
    on_complete: Callable[[], None]  # enqueues the update of the heartbeat counter

    def wait(self, *_: Any) -> bool:
        """Make the current stream wait, not the host. Raises PeerLost if torch already knows of a failure."""
        try:
            waited = self.work is None or bool(self.work.wait())
        except RuntimeError as error:
            raise PeerLost(str(error)) from error
        self.on_complete()
        return waited


def _connect(
    store: Store,
    group_rank: int,
    group_size: int,
    device: torch.device,
    connect_p2p: bool,
    pending: PendingCommunicator,
) -> Any:
    """Create a ProcessGroupNCCL and warm it up. Blocks forever if a member is gone. Raises RuntimeError.

    NCCL sets up each kind of collective on first use, and waits for all members to do so. Running every kind here keeps
    that wait out of the main thread.
    """
    torch.cuda.set_device(device)  # the current device is per thread
    options = ProcessGroupNCCL.Options()
    options._timeout = COLLECTIVE_TIMEOUT
    group = ProcessGroupNCCL(store, group_rank, group_size, options)
    try:
        group.eager_connect_single_device(device)
    finally:
        pending.on_created(group)  # even after a failure, or its destruction would block
    group.allreduce([torch.ones(1, device=device)]).wait()
    if group_size > 1:
        sent, received = torch.zeros(2, group_size * WARMUP_COLLECTIVE_BYTES, dtype=torch.uint8, device=device)
        group._allgather_base(received, sent[:WARMUP_COLLECTIVE_BYTES]).wait()
        group._reduce_scatter_base(sent[:WARMUP_COLLECTIVE_BYTES], received).wait()
        uneven = list(received[:-1].split(WARMUP_COLLECTIVE_BYTES))
        own_part = sent[: len(uneven[group_rank])]
        group.allgather([uneven], [own_part]).wait()
        group.reduce_scatter([own_part], [uneven]).wait()
        if connect_p2p:
            splits = [WARMUP_COLLECTIVE_BYTES] * group_size
            group.alltoall_base(received, sent, splits, splits).wait()
    # Do not poll with `query`: it holds the GIL, and the driver may block it until an older group is freed.
    done = torch.cuda.Event(blocking=True)
    done.record()
    done.synchronize()
    return group


class NcclProcessGroup:
    """A duck-typed torch ProcessGroup over NCCL that another thread can abort."""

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
        """Create and warm up the communicator. Raises PeerLost if that fails or `is_aborted()` turns true.

        `connect_p2p` also connects every pair of members for expert transfers, which costs time and memory per peer.
        `prefix` separates this group's keys from those of later groups in `store`.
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
            with borrow_connection(store, is_aborted) as connection:
                connection.set_timeout(RENDEZVOUS_TIMEOUT)
                group_store = PrefixStore(prefix, connection) if prefix else connection
                self._group, self.abort_handle = connect_interruptible(
                    partial(_connect, group_store, group_rank, group_size, device, connect_p2p), is_aborted
                )
        except (RuntimeError, PeerLost) as error:
            raise PeerLost(f"NCCL group of {group_size} members failed to connect: {error}") from error
        self._read_async_error = make_async_error_reader(self._group)

    def size(self) -> int:
        return self._group_size

    def rank(self) -> int:
        return self._group_rank

    def abort(self) -> bool:
        """Stop this group's kernels, which takes milliseconds. Return False if an abort was already started."""
        self.abort_handle.mark_aborted()
        self._queued_graphs.skip_collectives_async()
        return self.abort_handle.start()

    def async_error(self) -> int | None:
        """Return NCCL's asynchronous error code: 0 for no error, or None if aborted or unavailable.

        Thread-safe. It never waits for an abort or for a collective that is being launched.
        """
        return self._read_async_error and self.abort_handle.query_unless_aborted(self._read_async_error)

    def synchronize(self) -> None:
        """Wait for all enqueued work. Raises PeerLost after a fence, when this rank or a peer may have aborted it."""
        torch.cuda.current_stream(self._device).synchronize()
        self._raise_if_aborted()

    def record_completion(self) -> Callable[[], None]:
        """Return a function like `synchronize` that waits only for the work enqueued so far."""
        event = torch.cuda.Event()
        event.record(torch.cuda.current_stream(self._device))

        def wait() -> None:
            event.synchronize()
            self._raise_if_aborted()

        return wait

    def _raise_if_aborted(self) -> None:
        if self.abort_handle.is_aborted or self._is_aborted():
            raise PeerLost("the group was aborted")

    def close(self) -> None:
        """Abort and wait until the device is idle, after which buffers and graphs can be freed."""
        self.abort()
        self._queued_graphs.skip_collectives()
        torch.cuda.synchronize(self._device)
        self._group = None

    @contextlib.contextmanager
    def capturing(self) -> Iterator[CapturedCollectives]:
        """Record the collectives that are captured in this block. The yielded value is complete on exit."""
        self._capture_nodes = GraphNodes(self._node_disabler) if self._node_disabler else None
        try:
            with self._counter.capturing() if self._counter else contextlib.nullcontext(()) as counts:
                yield CapturedCollectives(counts, self._capture_nodes)
        finally:
            self._capture_nodes = None

    @contextlib.contextmanager
    def replaying(self, captured: CapturedCollectives) -> Iterator[None]:
        """Guard the launch of the graphs that contain `captured`. Raises PeerLost if the group is aborted."""
        with (
            self.abort_handle.in_use(),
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
        """Run several all-gathers in one NCCL kernel, which counts as one collective."""

        def gather() -> None:
            options = _use_current_stream(AllgatherOptions())
            with self._group_calls.batch():
                for output, tensor in zip(outputs, tensors, strict=True):
                    self._group._allgather_base(output, tensor, options)

        return self._launch_tracked(Collective.DISPATCH, gather)

    def allgatherv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> NcclWork:
        """Gather `counts[i]` rows from rank i.

        For uneven counts, torch issues one broadcast per rank in one kernel, on a separate stream, outside graphs.
        """
        return self._start("allgather", [list(output.split_with_sizes(counts))], [tensor])

    def reduce_scatterv(self, output: torch.Tensor, tensor: torch.Tensor, counts: list[int]) -> NcclWork:
        """Send rank i the sum of its `counts[i]` rows. For uneven counts, torch issues one reduce per rank.

        Sums accumulate along the ring, whereas an all-to-all would send a rank its rows once from every peer.
        """
        if len(set(counts)) == 1:
            return self._reduce_scatter_base(output, tensor)
        return self._start("reduce_scatter", [output], [list(tensor.split_with_sizes(counts))])

    def alltoall_base(
        self, output: torch.Tensor, tensor: torch.Tensor, output_splits: list[int], input_splits: list[int]
    ) -> NcclWork:
        options = _use_current_stream(AllToAllOptions())
        return self._start("alltoall_base", output, tensor, output_splits, input_splits, options)

    def _reduce_scatter_base(self, output: torch.Tensor, tensor: torch.Tensor) -> NcclWork:
        return self._start("_reduce_scatter_base", output, tensor, _use_current_stream(ReduceScatterOptions()))

    def _start(self, name: str, *args: Any) -> NcclWork:
        return self._launch_tracked(COLLECTIVE_KINDS[name], lambda: getattr(self._group, name)(*args))

    def _launch_tracked(self, kind: Collective, start: Callable[[], Any]) -> NcclWork:
        nodes = self._capture_nodes
        with self.abort_handle.in_use(), nodes.recording() if nodes else contextlib.nullcontext():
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
    """Avoid a separate NCCL stream: synchronizing two streams takes longer than the collective itself."""
    options.asyncOp = False
    return options


def warm_up_nccl(device: torch.device) -> NcclAbort:
    """Run NCCL's once-per-process setup in a group of one, so that no regroup has to wait for it.

    Return that group's abort, which holds GPU memory until it finishes. Raises PeerLost if NCCL fails.
    """
    started = time.monotonic()
    with stable_nvml_indices():
        group = NcclProcessGroup(HashStore(), 0, 1, device)
    group.close()
    log.info("nccl_prepared", seconds=round(time.monotonic() - started, 3))
    return group.abort_handle


class NcclConnections:
    """The `EpochConnections` of a GPU rank: NCCL for device tensors, and sockets for CPU tensors."""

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
        """Connect the sockets first, because NCCL would wait forever for a missing member. Raises PeerLost.

        `page` receives the counts of CPU collectives and NCCL's asynchronous error. `counter` counts collectives on the
        device; without one, the engine core counts steps instead.
        """
        self.host = HostConnections(store, prefix, group_rank, group_size, is_aborted, page).host
        started, free = time.monotonic(), get_free_gpu_bytes(device)
        try:
            self.device = NcclProcessGroup(
                store, group_rank, group_size, device, is_aborted, counter, connect_p2p, f"{prefix}/nccl"
            )
        except PeerLost:
            self.host.close()
            raise
        self._error_poller = AsyncErrorPoller(self.device.async_error, page) if page is not None else None
        seconds, mib = round(time.monotonic() - started, 3), (free - get_free_gpu_bytes(device)) >> 20
        log.info("nccl_connected", position=group_rank, members=group_size, seconds=seconds, mib=mib)

    def abort(self) -> int:
        self.device.abort_handle.mark_aborted()  # first, so that an unblocked thread does not use garbage tensors
        return self.host.abort() + self.device.abort()

    def close(self) -> None:
        self.device.close()
        if self._error_poller is not None:
            self._error_poller.close()
        self.host.close()
