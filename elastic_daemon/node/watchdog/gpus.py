"""Discovery of this node's GPUs, and selection of those that the daemon may use.

A driver call may never return, so a child process lists the GPUs under a deadline. With `--device cpu`, the GPUs are
simulated, and only the watchdog sees them.

Only the watchdog's children may load the simulated driver: vLLM would otherwise assume a CUDA machine.
"""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from elastic_daemon.controller.capacity.gpu_pool import count_ranks
from elastic_daemon.errors import StartError
from watchdog.simulator import SimulatorError, build_libraries, create

log = structlog.get_logger(__name__)

VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"
UUID_PREFIXES = ("GPU-", "MIG-")

LIST_TIMEOUT_S = 30.0  # without persistence mode, the driver takes seconds to wake each GPU
LAST_GPU_TIMEOUT_S = 5.0  # only for the last GPU: before that, healthy GPUs may be waiting for a slow one's locks
EXIT_TIMEOUT_S = 1.0


class GpuDiscoveryError(Exception):
    """No GPU could be listed."""


@dataclass(frozen=True)
class ListedGpu:
    index: int
    uuid: str | None = None  # None if the GPU could not be read
    slot: str | None = None  # its PCI address
    is_busy: bool = False  # another job uses it


class GpuListing:
    """The output of the NVML child `list` that has been received so far."""

    def __init__(self) -> None:
        self._gpus: dict[int, ListedGpu] = {}
        self._errors: dict[int, str] = {}
        self._count: int | None = None

    def parse_line(self, line: bytes) -> None:
        """Add a line of output. Raise ValueError, KeyError or TypeError if it is malformed.

        Raise GpuDiscoveryError if it says that NVML does not work at all.
        """
        record = json.loads(line)
        if "count" in record:
            self._count = int(record["count"])
        elif "error" in record and "index" not in record:
            raise GpuDiscoveryError(f"NVML: {record['error']}")
        elif "error" in record:
            self._errors[int(record["index"])] = str(record["error"])
        else:
            index = int(record["index"])
            self._gpus[index] = ListedGpu(index, str(record["uuid"]), record["slot"], bool(record.get("busy")))

    @property
    def any_readable(self) -> bool:
        return bool(self._gpus)

    @property
    def complete(self) -> bool:
        return self._count is not None and len(self._gpus) + len(self._errors) >= self._count

    @property
    def one_pending(self) -> bool:
        """True if only one GPU has not responded, which therefore cannot be blocking another."""
        return self.any_readable and len(self._gpus) + len(self._errors) + 1 == self._count

    @property
    def gpus(self) -> tuple[ListedGpu, ...]:
        """All GPUs in index order, including unreadable ones."""
        return tuple(self._gpus.get(index, ListedGpu(index)) for index in range(self._count or 0))

    @property
    def unreadable(self) -> dict[str, str]:
        """The error of each unreadable GPU, by index."""
        return {str(gpu.index): self._errors.get(gpu.index, "no answer") for gpu in self.gpus if gpu.uuid is None}


@dataclass(eq=False)
class GpuAllowList:
    """The GPUs that CUDA_VISIBLE_DEVICES selected when the daemon started, or all GPUs if it was unset.

    A UUID selects that GPU wherever it is. An index (in PCI bus order) selects the PCI address that it had at startup,
    including any GPU that is installed there later. If no GPU was readable at an index, a new GPU fills the vacancy.
    """

    _visible_devices: str | None
    _initialized: bool = False
    _uuid_prefixes: list[str] = field(default_factory=list)
    _allowed_ids: set[str] = field(default_factory=set)  # UUIDs and PCI addresses
    _foreign_ids: set[str] = field(default_factory=set)
    _excluded_indices: set[int] = field(default_factory=set)  # not selected, and unreadable at startup
    _vacancies: int = 0

    def initialize(self, listed: Sequence[ListedGpu]) -> tuple[str, ...] | None:
        """Apply the variable to the GPUs at startup, and return the selected UUIDs in its order.

        Return None if it names MIG instances or nothing valid. Ranks then use the variable as it is.
        """
        self._initialized = True
        if self._visible_devices is None:
            return tuple(gpu.uuid for gpu in listed if gpu.uuid is not None)
        selected = self._select_visible(self._visible_devices, listed)
        others = [gpu for gpu in listed if gpu not in selected]
        self._foreign_ids = {id_ for gpu in others for id_ in (gpu.uuid, gpu.slot) if id_} - self._allowed_ids
        self._excluded_indices = {gpu.index for gpu in others if gpu.uuid is None}
        self._vacancies += sum(gpu.uuid is None for gpu in selected)
        if "MIG-" in self._visible_devices or not (selected or self._uuid_prefixes or self._vacancies):
            return None
        return tuple(gpu.uuid for gpu in selected if gpu.uuid is not None)

    def admits(self, gpu: ListedGpu) -> bool:
        """Return whether the daemon may use the GPU. If it fills a vacancy, its PCI address stays allowed."""
        if self._visible_devices is None:
            return True
        if gpu.uuid is None:
            return False
        ids = {gpu.uuid, gpu.slot}
        if ids & self._allowed_ids or gpu.uuid.startswith(tuple(self._uuid_prefixes)):
            return True
        if gpu.slot is None or ids & self._foreign_ids or gpu.index in self._excluded_indices or not self._vacancies:
            return False
        self._vacancies -= 1
        self._allowed_ids.add(gpu.slot)
        return True

    def filter(self, listed: Iterable[ListedGpu]) -> tuple[ListedGpu, ...]:
        """Return the admitted GPUs in index order. If discovery failed at startup, the first list replaces it."""
        by_index = sorted(listed, key=lambda gpu: gpu.index)
        if not self._initialized:
            self.initialize(by_index)
        return tuple(gpu for gpu in by_index if self.admits(gpu))

    def record_foreign(self, gpu: ListedGpu) -> bool:
        """Remember a GPU that was not admitted, and return whether it is new."""
        if gpu.uuid is None or gpu.uuid in self._foreign_ids:
            return False
        self._foreign_ids.add(gpu.uuid)
        return True

    def _select_visible(self, visible_devices: str, listed: Sequence[ListedGpu]) -> list[ListedGpu]:
        """Parse the variable like CUDA: indices or UUID prefixes, up to the first invalid entry.

        Unlike in CUDA, a missing GPU does not hide the entries after it.
        """
        by_index = {gpu.index: gpu for gpu in listed}
        selected: list[ListedGpu] = []
        for name in map(str.strip, visible_devices.split(",")):
            if name.isdigit():
                if int(name) not in by_index:
                    self._vacancies += 1
                    continue
                matches = [by_index[int(name)]]
                self._allowed_ids.update(filter(None, (matches[0].uuid, matches[0].slot)))
            elif name.startswith(UUID_PREFIXES):
                matches = [gpu for gpu in listed if gpu.uuid is not None and gpu.uuid.startswith(name)]
                if len(matches) > 1:
                    break
                self._uuid_prefixes.append(name)
            else:
                break
            selected += [gpu for gpu in matches if gpu not in selected]
        return selected


def count_node_ranks(gpus: int, ranks_per_gpu: int, tp_size: int, wanted: int | None) -> int:
    """Return how many ranks this node runs at most. Too few GPUs only warn, as a failed one must not stop the rest."""
    ranks = count_ranks(gpus, ranks_per_gpu, tp_size, wanted)
    if ranks < (wanted or 0):
        log.warning("gpus_missing", reason=f"this node should run {wanted} ranks, but has GPUs for {ranks}")
    return ranks


def create_simulated_gpus(runtime_dir: Path, processes: int, per_gpu: int, spares: int) -> tuple[str, ...]:
    """Create simulated GPUs for the rank processes plus `spares`, and return their UUIDs. May raise StartError."""
    try:
        build_libraries(runtime_dir)
        with create(runtime_dir, -(-processes // per_gpu), spares) as simulator:
            return tuple(gpu.uuid for gpu in simulator.list())
    except SimulatorError as error:
        raise StartError(
            f"cannot create the simulated GPUs: {error}. Use --watchdog off to run without them"
        ) from error


async def query_gpus(environment: Mapping[str, str] | None = None) -> GpuListing:
    """List this node's GPUs in a child process. Raise GpuDiscoveryError if none is readable."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "watchdog.nvml.child_main", "list", "--parent", str(os.getpid())),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment,
    )
    assert process.stdout is not None and process.stderr is not None
    listing = GpuListing()
    try:
        async with asyncio.timeout(LIST_TIMEOUT_S):
            while not listing.complete:
                async with asyncio.timeout(LAST_GPU_TIMEOUT_S if listing.one_pending else None):
                    line = await process.stdout.readline()
                if not line:
                    break
                listing.parse_line(line)
        if listing.any_readable:
            return listing
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            errors = (await process.stderr.read()).decode(errors="replace").strip()[-300:]
    except TimeoutError as error:
        if listing.any_readable:
            return listing  # the remaining GPUs hang
        raise GpuDiscoveryError(f"the driver did not list the GPUs within {LIST_TIMEOUT_S:g} s") from error
    except (ValueError, KeyError, TypeError) as error:
        raise GpuDiscoveryError(f"cannot parse the GPU list: {type(error).__name__}: {error}") from error
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        with contextlib.suppress(TimeoutError):  # it may be stuck in the kernel
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await process.wait()
    raise GpuDiscoveryError("; ".join(sorted({*listing.unreadable.values()})) or errors or "the driver lists no GPU")
