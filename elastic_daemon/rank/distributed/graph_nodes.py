"""Makes the GPU skip the collectives of CUDA graphs that are still queued when their group is aborted.

An NCCL kernel checks for an abort only after it has waited for milliseconds, even if it starts after the abort, and two
steps of a large model have hundreds of them. The host cannot change a launched graph, but a kernel on another stream
can disable its device-updatable nodes (CU_LAUNCH_ATTRIBUTE_DEVICE_UPDATABLE_KERNEL_NODE in the CUDA driver API).

Eager steps still wait for each queued collective. To avoid that, the CPU would have to stay only a few layers ahead of
the GPU instead of a whole step, at an unknown cost.
"""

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
"""`if (nodes[blockIdx.x]) cudaGraphKernelNodeSetEnabled(nodes[blockIdx.x], false)`, as PTX for the driver's JIT."""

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


class UnsupportedDriverError(RuntimeError):
    """The driver returned one of PERMANENT_ERRORS, so it will never run the kernel."""


def _call_driver(function: Any, *args: Any) -> list[Any]:
    """Call a driver function and return its outputs. Raises RuntimeError on failure, as torch does."""
    status, *outputs = function(*args)
    if status != driver.CUresult.CUDA_SUCCESS:
        error_type = UnsupportedDriverError if status.name in PERMANENT_ERRORS else RuntimeError
        raise error_type(f"{function.__name__}: {status.name}")
    return outputs


@functools.cache
def _load_kernel(device: torch.device) -> Any:
    """Compile the kernel for the current device, only once even if creating a `NodeDisabler` is retried."""
    (module,) = _call_driver(driver.cuModuleLoadData, DISABLE_NODES_PTX)
    (kernel,) = _call_driver(driver.cuModuleGetFunction, module, b"switch_off")
    return kernel


class NodeDisabler:
    """Launches the kernel that disables graph nodes. Creating one raises RuntimeError or UnsupportedDriverError."""

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.cuda.Stream(device, priority=-1)  # at default priority it might share the steps' queue
        (self._context,) = _call_driver(driver.cuCtxGetCurrent)
        self._kernel = _load_kernel(device)
        table = _make_handle_table([0])
        self.disable(table)  # warm up: a kernel's first launch may wait for all other kernels
        self._stream.synchronize()

    def disable(self, table: torch.Tensor) -> None:
        """Disable the nodes in `table`, at the latest by the next device synchronization. Thread-safe."""
        _call_driver(driver.cuCtxSetCurrent, self._context)
        grid, block, args = (len(table), 1, 1), (1, 1, 1), ((table.data_ptr(),), (ctypes.c_void_p,))
        _call_driver(driver.cuLaunchKernel, self._kernel, *grid, *block, 0, self._stream.cuda_stream, args, 0)


def get_node_disabler(device: torch.device) -> NodeDisabler | None:
    """Return None on failure, so that fences wait for each collective. The next group retries a transient error."""
    try:
        return _create_node_disabler(device)
    except RuntimeError as error:
        log.warning("fences_wait_for_graphs", reason=str(error), final=False)
        return None


@functools.cache
def _create_node_disabler(device: torch.device) -> NodeDisabler | None:
    """Return and cache None for an unsupported driver, so that no later recovery waits for the compiler."""
    try:
        return NodeDisabler(device)
    except UnsupportedDriverError as error:
        log.warning("fences_wait_for_graphs", reason=str(error), final=True)
        return None


def _make_handle_table(handles: list[int]) -> torch.Tensor:
    """Return the handles in pinned host memory, because a copy to the device would queue behind the steps."""
    return torch.tensor(handles, dtype=torch.int64, device="cpu").pin_memory()


def _get_capture_tail_nodes() -> set[int]:
    """Return the last nodes of the graph being captured, or none between the pieces of a piecewise capture."""
    _, _, _, nodes, *_ = _call_driver(driver.cuStreamGetCaptureInfo, torch.cuda.current_stream().cuda_stream)
    return {int(node) for node in nodes or ()}


class GraphNodes:
    """The NCCL kernel nodes of one group in the CUDA graphs of one step."""

    def __init__(self, disabler: NodeDisabler) -> None:
        self._disabler = disabler
        self._handles: list[int] = []
        self._first_run: tuple[torch.Tensor, torch.cuda.Event] | None = None

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Make the collective that is captured in this block device-updatable. Raises RuntimeError."""
        before = _get_capture_tail_nodes()
        yield
        for node in _get_capture_tail_nodes() - before:
            if _call_driver(driver.cuGraphNodeGetType, node) == [driver.CUgraphNodeType.CU_GRAPH_NODE_TYPE_KERNEL]:
                value = driver.CUkernelNodeAttrValue()
                value.deviceUpdatableKernelNode.deviceUpdatable = 1
                _call_driver(driver.cuGraphKernelNodeSetAttribute, node, DEVICE_UPDATABLE_ATTR, value)
                (value,) = _call_driver(driver.cuGraphKernelNodeGetAttribute, node, DEVICE_UPDATABLE_ATTR)
                self._handles.append(int(value.deviceUpdatableKernelNode.devNode))

    def on_launched(self) -> None:
        """Record that the graphs were launched on the current stream."""
        if self._first_run is None and self._handles:
            self._first_run = _make_handle_table(self._handles), torch.cuda.current_stream().record_event()

    def disable(self) -> None:
        """Disable the nodes permanently, from any thread. The graphs must live until the next synchronization."""
        if self._first_run is None:
            return
        table, done = self._first_run
        # A node exists on the device only after its graph has run once. torch's Event.query would hold the GIL.
        if driver.cuEventQuery(done.cuda_event) == (driver.CUresult.CUDA_SUCCESS,):
            self._disabler.disable(table)
