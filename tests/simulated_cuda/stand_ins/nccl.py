"""`ProcessGroupNCCL` over the daemon's socket mesh, which fails in the way that NCCL does.

A collective with a lost peer raises nothing. It waits until the group is aborted, and then leaves garbage in its
output. Unlike on a GPU, the host waits in the collective itself, and not at its next synchronization.
"""

import ctypes
import itertools
import json
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import structlog
import torch
from vllm.forward_context import get_forward_context, is_forward_context_available

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.host_group import CompletedWork, HostConnections
from tests.simulated_cuda.protocol import (
    FAULT_DIRECTORY_VARIABLE,
    GARBAGE_EVENT,
    MISUSE_EVENT,
    CollectiveFault,
    CollectiveName,
)

log = structlog.get_logger(__name__)

FREEING_S = 0.9  # the slowest abort that was measured on a GPU
GARBAGE_BYTE = 0x7F
"""Unlike 0xFF, which is the id of no expert, this makes ids that are far out of range."""

_order = itertools.count(1)
_freeing: set[int] = set()  # when each unfinished abort began, in `_order`
_last_connected = 0


def is_freeing_older_group() -> bool:
    return any(began < _last_connected for began in tuple(_freeing))


def report_misuse(what: str) -> None:
    callers = [f"{Path(frame.filename).name}:{frame.lineno}" for frame in traceback.extract_stack(limit=7)[:-1]]
    log.error(MISUSE_EVENT, what=what, callers=callers)


class ProcessGroupNCCL:
    Options = SimpleNamespace

    def __init__(self, store, rank: int, size: int, _options) -> None:
        self._store, self._rank, self._size = store, rank, size
        self._aborted = threading.Event()
        self._forward_context, self._layer = None, 0
        self._host = None

    def eager_connect_single_device(self, _device) -> None:
        global _last_connected
        try:
            self._host = HostConnections(self._store, "simulated", self._rank, self._size).host
        except PeerLost as error:
            raise RuntimeError(str(error)) from None
        _last_connected = next(_order)

    def _comm_ptr(self) -> int:
        return id(self)

    def abort(self) -> None:
        _freeing.add(began := next(_order))
        self._aborted.set()
        if self._host is not None:
            self._host.abort()
        time.sleep(FREEING_S)
        _freeing.discard(began)

    def allreduce(self, tensors, options=None) -> CompletedWork:
        return self._run("all_reduce", tensors, lambda: self._host.allreduce(tensors, options))

    def _allgather_base(self, output, tensor, _options=None) -> CompletedWork:
        return self._run("all_gather", [output], lambda: self._host._allgather_base(output, tensor))

    def allgather(self, output_lists, tensors) -> CompletedWork:
        (outputs,), (tensor,) = output_lists, tensors

        def gather() -> None:
            gathered, counts = torch.cat(outputs), [len(output) for output in outputs]
            self._host.allgatherv(gathered, tensor, counts)
            for output, rows in zip(outputs, gathered.split(counts), strict=True):
                output.copy_(rows)

        return self._run("all_gather", outputs, gather)

    def _reduce_scatter_base(self, output, tensor, _options=None) -> CompletedWork:
        return self.reduce_scatter([output], [tensor.chunk(self._size)])

    def reduce_scatter(self, outputs, tensor_lists) -> CompletedWork:
        (output,), (tensors,) = outputs, tensor_lists
        summed, counts = torch.cat(tensors), [len(tensor) for tensor in tensors]
        return self._run("reduce_scatter", outputs, lambda: self._host.reduce_scatterv(output, summed, counts))

    def alltoall_base(self, output, tensor, output_splits, input_splits, _options=None) -> CompletedWork:
        splits = output_splits, input_splits
        return self._run("all_to_all", [output], lambda: self._host.alltoall_base(output, tensor, *splits))

    def _run(self, name: CollectiveName, outputs: Sequence[torch.Tensor], exchange: Callable[[], object]):
        layer, was_aborted = self._find_layer(name), self._aborted.is_set()
        try:
            action = _take_fault(name, layer, self._meet(name))
            if action == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            exchange()
            if action == "hang":
                threading.Event().wait()
        except PeerLost:
            self._aborted.wait()
            for output in outputs:
                if output.is_floating_point():
                    output.fill_(torch.nan)
                else:
                    output.view(torch.uint8).fill_(GARBAGE_BYTE)
            if not was_aborted:
                log.info(GARBAGE_EVENT, collective=name, layer=layer, process=os.getpid())
        return CompletedWork()

    def _meet(self, name: CollectiveName) -> tuple[int, ...]:
        """Wait until all members have entered a collective, and return their pids."""
        own = torch.tensor([os.getpid(), get_args(CollectiveName).index(name)])
        self._host._allgather_base(members := own.new_empty(self._size, 2), own)
        pids, kinds = zip(*members.tolist(), strict=True)
        if len(set(kinds)) > 1:
            report_misuse(f"{name} met another kind of collective")
        return pids

    def _find_layer(self, name: CollectiveName) -> int | None:
        """Return the MoE layer of a collective, or None outside a forward pass. Each has one reduce-scatter, last."""
        if not is_forward_context_available():
            return None
        if (context := get_forward_context()) is not self._forward_context:
            self._forward_context, self._layer = context, 0
        layer = self._layer
        self._layer += name == "reduce_scatter"
        return layer


def _take_fault(name: CollectiveName, layer: int | None, pids: Sequence[int]) -> str | None:
    """Return the action of this process's fault, if that applies to the collective."""
    path = Path(os.environ[FAULT_DIRECTORY_VARIABLE], str(os.getpid()))
    if not path.exists():
        return None
    fault = CollectiveFault(**json.loads(path.read_text()))
    if (fault.collective, fault.layer) != (name, layer) or fault.peer_pid not in pids:
        return None
    path.unlink()
    return fault.action


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.POINTER(ctypes.c_int))
def _get_async_error(_communicator, result) -> int:
    result[0] = 0  # even if a peer is dead
    return 0


LIBRARY = SimpleNamespace(ncclGroupStart=lambda: 0, ncclGroupEnd=lambda: 0, ncclCommGetAsyncError=_get_async_error)
"""The functions of NCCL that the daemon calls itself. The collectives of a batch run one by one."""
