"""Collectives in CUDA graphs that are queued when their group is aborted: the device passes over them.

A kernel of NCCL looks for an abort only after it has waited for milliseconds, also one that starts after the abort, and
two steps of a large model have hundreds. The host cannot change a graph that it has launched. But a kernel on another
stream can switch off nodes that were made for it (CUDA driver API, CU_LAUNCH_ATTRIBUTE_DEVICE_UPDATABLE_KERNEL_NODE).
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
from collections.abc import Iterator
from typing import Any

import structlog
import torch
from cuda.bindings import driver

log = structlog.get_logger(__name__)

DEVICE_UPDATABLE_ATTR = driver.CUkernelNodeAttrID.CU_LAUNCH_ATTRIBUTE_DEVICE_UPDATABLE_KERNEL_NODE

DISABLE_NODES_PTX = b"""
.version 8.4
.target sm_70
.address_size 64
.extern .func (.param .b32 error) cudaGraphKernelNodeSetEnabled (.param .b64 node, .param .b32 enable);
.visible .entry switch_off (.param .u64 nodes) {
    .reg .b32 block;
    .reg .b64 place, handle;
    .reg .pred none;
    .param .b64 node;
    .param .b32 enable, error;
    ld.param.u64 place, [nodes];
    mov.u32 block, %ctaid.x;
    mad.wide.u32 place, block, 8, place;
    ld.u64 handle, [place];
    setp.eq.u64 none, handle, 0;
    @none ret;
    st.param.b64 [node], handle;
    st.param.b32 [enable], 0;
    call.uni (error), cudaGraphKernelNodeSetEnabled, (node, enable);
    ret;
}
\0"""
"""`if (nodes[blockIdx.x]) cudaGraphKernelNodeSetEnabled(nodes[blockIdx.x], false)`, as any driver can compile it."""

PERMANENT_ERRORS = frozenset(
    f"CUDA_ERROR_{name}"
    for name in (
        "INVALID_IMAGE",
        "INVALID_PTX",
        "JIT_COMPILATION_DISABLED",
        "JIT_COMPILER_NOT_FOUND",
        "NO_BINARY_FOR_GPU",
        "NOT_FOUND",
        "NOT_SUPPORTED",
        "SHARED_OBJECT_SYMBOL_NOT_FOUND",
        "UNSUPPORTED_PTX_VERSION",
    )
)
"""What a driver says that will never run this kernel."""


class UnsupportedDriverError(RuntimeError):
    """An error of the driver that cannot pass."""


def _call_driver(function: Any, *arguments: Any) -> list[Any]:
    """What a function of the driver returns. Raises RuntimeError, as torch does."""
    status, *returned = function(*arguments)
    if status != driver.CUresult.CUDA_SUCCESS:
        raise (UnsupportedDriverError if status.name in PERMANENT_ERRORS else RuntimeError)(
            f"{function.__name__}: {status.name}"
        )
    return returned


@functools.cache
def _load_kernel(device: torch.device) -> Any:
    """Of the current device. Compiled once, also if the rest of a switch takes several attempts."""
    (module,) = _call_driver(driver.cuModuleLoadData, DISABLE_NODES_PTX)
    (kernel,) = _call_driver(driver.cuModuleGetFunction, module, b"switch_off")
    return kernel


class NodeDisabler:
    """The kernel that switches nodes off, and its stream.

    Raises RuntimeError: Unsupported where the driver has no such nodes.
    """

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device, priority=-1)  # one like that of the steps might share its queue
        (self._context,) = _call_driver(driver.cuCtxGetCurrent)
        self._kernel = _load_kernel(device)
        nothing = _make_handle_table([0])
        self.disable(nothing)  # the first launch of a kernel may wait for all others
        self._stream.synchronize()

    def disable(self, table: torch.Tensor) -> None:
        """From any thread. The device has done it when it is next synchronized."""
        _call_driver(driver.cuCtxSetCurrent, self._context)
        grid, block, arguments = (len(table), 1, 1), (1, 1, 1), ((table.data_ptr(),), (ctypes.c_void_p,))
        _call_driver(driver.cuLaunchKernel, self._kernel, *grid, *block, 0, self._stream.cuda_stream, arguments, 0)


def get_node_disabler(device: torch.device) -> NodeDisabler | None:
    """Without one, a fence waits for each collective. After an error that may pass, the next group tries again."""
    try:
        return _create_node_disabler(device)
    except RuntimeError as error:
        log.warning("fences_wait_for_graphs", reason=str(error), final=False)
        return None


@functools.cache
def _create_node_disabler(device: torch.device) -> NodeDisabler | None:
    """None where there will never be one: no recovery is to wait for the compiler in vain. Raises RuntimeError."""
    try:
        return NodeDisabler(device)
    except UnsupportedDriverError as error:
        log.warning("fences_wait_for_graphs", reason=str(error), final=True)
        return None


def _make_handle_table(handles: list[int]) -> torch.Tensor:
    """In memory of the host that the device reads: a copy to the device would be queued behind the steps."""
    return torch.tensor(handles, dtype=torch.int64, device="cpu").pin_memory()


def _get_capture_tail_nodes() -> set[int]:
    """Of the graph that the current stream captures; none between the pieces of a step."""
    _, _, _, nodes, *_ = _call_driver(driver.cuStreamGetCaptureInfo, torch.cuda.current_stream().cuda_stream)
    return {int(node) for node in nodes or ()}


class GraphNodes:
    """The kernels of one group in the graphs of one step."""

    def __init__(self, disabler: NodeDisabler) -> None:
        self._disabler = disabler
        self._handles: list[int] = []
        self._first_run: tuple[torch.Tensor, torch.cuda.Event] | None = None

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """A collective is captured meanwhile. Raises RuntimeError."""
        before = _get_capture_tail_nodes()
        yield
        for node in _get_capture_tail_nodes() - before:
            if _call_driver(driver.cuGraphNodeGetType, node) == [driver.CUgraphNodeType.CU_GRAPH_NODE_TYPE_KERNEL]:
                wanted = driver.CUkernelNodeAttrValue()
                wanted.deviceUpdatableKernelNode.deviceUpdatable = 1
                _call_driver(driver.cuGraphKernelNodeSetAttribute, node, DEVICE_UPDATABLE_ATTR, wanted)
                (made,) = _call_driver(driver.cuGraphKernelNodeGetAttribute, node, DEVICE_UPDATABLE_ATTR)
                self._handles.append(int(made.deviceUpdatableKernelNode.devNode))

    def on_launched(self) -> None:
        """The graphs are on the current stream."""
        if self._first_run is None and self._handles:
            self._first_run = _make_handle_table(self._handles), torch.cuda.current_stream().record_event()

    def disable(self) -> None:
        """For good, from any thread. The graphs have to live until the device is next synchronized."""
        if self._first_run is None:
            return
        table, done = self._first_run
        # A node is on the device only when its graph has run. torch would ask with the GIL held.
        if driver.cuEventQuery(done.cuda_event) == (driver.CUresult.CUDA_SUCCESS,):
            self._disabler.disable(table)
