"""The GPUs of this host, found without calling the driver from here.

On CPU they are simulated, one for each rank: the watchdog, and nobody else, sees them through a simulated driver. On
CUDA the driver is asked in a child with a deadline: a call to it might never return.

The GPUs that the driver lists, and which of them are this daemon's to use. Pure.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from elastic_daemon.errors import StartError
from watchdog.errors import NotRunning
from watchdog.simulator import SimulatorError, build_libraries, create
from watchdog.status import read_status

VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"

UUID_PREFIXES = ("GPU-", "MIG-")
"""How a UUID begins."""


@dataclass(frozen=True)
class ListedGpu:
    """One GPU. `uuid`: None where it could not be read. `slot`: its address on the PCI bus, if that is known."""

    index: int
    uuid: str | None = None
    slot: str | None = None


class GpuListing:
    """What `watchdog.gpu_list` says, line by line, as far as it has come."""

    def __init__(self) -> None:
        self._gpus: dict[int, ListedGpu] = {}
        self._errors: dict[int, str] = {}
        self._count: int | None = None

    def parse_line(self, line: bytes) -> None:
        """Raises ValueError, KeyError, TypeError for a line that is none of its own."""
        said = json.loads(line)
        if "count" in said:
            self._count = int(said["count"])
        elif "error" in said:
            self._errors[int(said["index"])] = str(said["error"])
        else:
            index = int(said["index"])
            self._gpus[index] = ListedGpu(index, str(said["uuid"]), said["slot"])

    @property
    def any_readable(self) -> bool:
        return bool(self._gpus)

    @property
    def complete(self) -> bool:
        return self._count is not None and len(self._gpus) + len(self._errors) >= self._count

    @property
    def one_pending(self) -> bool:
        """All others have answered, so it holds up none."""
        return self.any_readable and len(self._gpus) + len(self._errors) + 1 == self._count

    @property
    def gpus(self) -> tuple[ListedGpu, ...]:
        """By index, those included that could not be read."""
        return tuple(self._gpus.get(index, ListedGpu(index)) for index in range(self._count or 0))

    @property
    def unreadable(self) -> dict[str, str]:
        """Index -> why it could not be read."""
        return {str(gpu.index): self._errors.get(gpu.index, "no answer") for gpu in self.gpus if gpu.uuid is None}


@dataclass(eq=False)
class GpuAllowList:
    """Which GPUs are ours by CUDA_VISIBLE_DEVICES as it was when the daemon started: all without it.

    A GPU that is named by UUID is ours wherever it is, and no other takes its place. One that is named by index was
    found in some slot at the start: that slot is ours, with whatever GPU is in it later. Indices are the driver's (in
    the order of the PCI bus), at the start. Where no GPU could be read at an index, one that was not there at the
    start takes its place.
    """

    _visible_devices: str | None
    _initialized: bool = False
    _uuid_prefixes: list[str] = field(default_factory=list)
    _allowed_ids: set[str] = field(default_factory=set)  # UUIDs and slots
    _foreign_ids: set[str] = field(default_factory=set)
    _excluded_indices: set[int] = field(default_factory=set)  # indices that are not named, and could not be read
    _vacancies: int = 0  # for GPUs that come, each in a slot that is not known yet

    def initialize(self, listed: Sequence[ListedGpu]) -> tuple[str, ...] | None:
        """The GPUs to begin with, in the order of the variable.

        None: that is not known, since the variable names parts of GPUs, which are not listed, or nothing that makes
        sense: ranks go by the variable as it is.
        """
        self._initialized = True
        chosen = self._select_visible(listed)
        if self._visible_devices is None:
            return tuple(gpu.uuid for gpu in chosen if gpu.uuid is not None)
        rest = [gpu for gpu in listed if gpu not in chosen]
        self._foreign_ids = {
            known for gpu in rest for known in (gpu.uuid, gpu.slot) if known is not None
        } - self._allowed_ids
        self._excluded_indices = {gpu.index for gpu in rest if gpu.uuid is None}
        self._vacancies += sum(gpu.uuid is None for gpu in chosen)
        if "MIG-" in self._visible_devices or not (chosen or self._uuid_prefixes or self._vacancies):
            return None
        return tuple(gpu.uuid for gpu in chosen if gpu.uuid is not None)

    def admits(self, gpu: ListedGpu) -> bool:
        """Whether it is ours. A GPU that takes an open place keeps it for its slot."""
        if self._visible_devices is None:
            return True
        if gpu.uuid is None:
            return False
        if (
            gpu.uuid in self._allowed_ids
            or gpu.slot in self._allowed_ids
            or any(map(gpu.uuid.startswith, self._uuid_prefixes))
        ):
            return True
        is_new = (
            gpu.slot is not None
            and not {gpu.uuid, gpu.slot} & self._foreign_ids
            and gpu.index not in self._excluded_indices
        )
        if not is_new or not self._vacancies:
            return False
        assert gpu.slot is not None
        self._vacancies -= 1
        self._allowed_ids.add(gpu.slot)
        return True

    def filter(self, listed: Iterable[ListedGpu]) -> tuple[ListedGpu, ...]:
        """Those that are ours, by index. The first list begins where the start had none."""
        by_index = sorted(listed, key=lambda gpu: gpu.index)
        if not self._initialized:
            self.initialize(by_index)
        return tuple(gpu for gpu in by_index if self.admits(gpu))

    def record_foreign(self, gpu: ListedGpu) -> bool:
        """Whether a GPU that is not ours was not there at the start. True once for each."""
        if gpu.uuid is None or gpu.uuid in self._foreign_ids:
            return False
        self._foreign_ids.add(gpu.uuid)
        return True

    def _select_visible(self, listed: Sequence[ListedGpu]) -> tuple[ListedGpu, ...]:
        """As CUDA reads the variable (CUDA C++ Programming Guide, "CUDA Environment Variables"): indices or beginnings
        of UUIDs, up to the first that makes no sense. Unlike there, a GPU that is missing hides none of the others.
        """
        if self._visible_devices is None:
            return tuple(listed)
        by_index = {gpu.index: gpu for gpu in listed}
        chosen: list[ListedGpu] = []
        for name in map(str.strip, self._visible_devices.split(",")):
            if name.isdigit():
                if int(name) not in by_index:
                    self._vacancies += 1  # fewer are there than once were
                    continue
                found = [by_index[int(name)]]
                self._allowed_ids.update(known for known in (found[0].uuid, found[0].slot) if known is not None)
            elif name.startswith(UUID_PREFIXES):
                found = [gpu for gpu in listed if gpu.uuid is not None and gpu.uuid.startswith(name)]
                if len(found) > 1:
                    break
                self._uuid_prefixes.append(name)
            else:
                break
            chosen += [gpu for gpu in found if gpu not in chosen]
        return tuple(chosen)


LIST_TIMEOUT_S = 30.0
"""Without persistence mode the driver takes seconds to wake GPUs up."""
LAST_GPU_TIMEOUT_S = 5.0
"""For the last GPU. Several may be sound ones that wait behind a slow one, since GPUs share the driver's locks."""
EXIT_TIMEOUT_S = 1.0


class GpuDiscoveryError(Exception):
    """The driver did not tell. The message says why."""


def create_simulated_gpus(runtime_dir: Path, processes: int, per_gpu: int, spares: int) -> tuple[str, ...]:
    """Power up simulated GPUs, enough for `processes` of ranks, and `spares` idle ones. Raises StartError."""
    bound = -(-processes // per_gpu)
    try:
        build_libraries()
        with create(runtime_dir, bound, spares) as simulator:
            return tuple(gpu.uuid for gpu in simulator.list())
    except SimulatorError as error:
        raise StartError(f"the simulated GPUs: {error} (--watchdog off does without them)") from error


async def query_gpus(environment: Mapping[str, str] | None = None) -> GpuListing:
    """The GPUs of this host, those included that cannot be read. Raises GpusUnknown when none can.

    `environment`: of the child that asks; None: ours.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "watchdog.gpu_list"),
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
            return listing  # whoever else is there hangs
        raise GpuDiscoveryError(f"the driver has not listed the GPUs within {LIST_TIMEOUT_S:g} s") from error
    except (ValueError, KeyError, TypeError) as error:
        raise GpuDiscoveryError(f"the list of GPUs cannot be read: {type(error).__name__}: {error}") from error
    finally:
        await _kill_and_wait(process)
    raise GpuDiscoveryError("; ".join(sorted({*listing.unreadable.values()})) or errors or "the driver lists no GPU")


async def _kill_and_wait(process: asyncio.subprocess.Process) -> None:
    """It may be stuck in the kernel: not waited for without end."""
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            await process.wait()


def read_known_gpus(runtime_dir: Path) -> frozenset[str]:
    """UUIDs of all GPUs that the watchdog has seen, gone ones included; none while it has not begun to watch."""
    try:
        return frozenset(str(gpu["uuid"]) for gpu in read_status(runtime_dir)["gpus"])
    except (NotRunning, KeyError, TypeError):
        return frozenset()


def read_watched_incarnations(runtime_dir: Path) -> frozenset[int]:
    """Incarnations whose heartbeat pages the watchdog reads; none while nothing is said."""
    try:
        return frozenset(rank["incarnation"] for rank in read_status(runtime_dir)["ranks"] if rank["phase"] is not None)
    except (NotRunning, KeyError, TypeError):
        return frozenset()


def read_watchdog_errors(runtime_dir: Path) -> tuple[str | None, str | None, str | None]:
    """What the watchdog says of the driver as a whole, of its way to the daemon, and of heartbeat pages; None while
    nothing is wrong or said."""
    try:
        status = read_status(runtime_dir)
        return status["driver"]["trouble"], status.get("daemon", {}).get("error"), status.get("page_not_read")
    except (NotRunning, KeyError, TypeError):
        return None, None, None
