"""Access to NVML and its GPUs through pynvml. Any call may hang, so only expendable processes use this module.

Every call is recorded on the call page. A query that a GPU does not support is skipped from then on, unless it has
worked before. A *reading* is a flat dict; the fields down to `reasons` are read at each poll, the rest once a second:

    status           "ok", "lost", "reset_required" or "error", with the message in `error`
    recovery         the driver's recovery action (field 230)
    ecc              volatile count of uncorrectable ECC errors
    pending, failure 1 if a row remapping is waiting for a reset, or has failed
    reasons          bit mask of clock event reasons
    corrected        volatile count of corrected ECC errors
    replays          PCIe replay counter (32 bits, wraps)
    lanes            [current, maximum] width of the PCIe link; the maximum is that of the GPU in its slot
    links            bit mask of the NVLinks that are up
    links_unread     bit mask of the NVLinks whose state could not be read; these are not in `links`
    peers            PCI address of each peer GPU -> bit mask of the NVLinks to it; switches are omitted
    link_errors      NVLink replays, recoveries and CRC errors, summed over all links
    link_recoveries  NVLink recoveries, which Blackwell reports instead of `link_errors`
    fabric           [state, status, health mask]
    celsius          GPU temperature
    processes        pids of the compute processes
    errors           field -> error, for the fields that could not be read; the GPU is "ok" while any field can
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pynvml as nv

from watchdog.nvml.call_page import CallPage
from watchdog.nvml.enumeration import INDEX_PREFIX, GpuSlots, find_safe_indices

ALL_LINKS = 0xFFFFFFFF  # the scope of an NVLink field that sums all links; nvml.h promises it only for some fields
UNSUPPORTED_ERRORS = (
    nv.NVML_ERROR_NOT_SUPPORTED, nv.NVML_ERROR_FUNCTION_NOT_FOUND, nv.NVML_ERROR_NO_PERMISSION,
    nv.NVML_ERROR_INVALID_ARGUMENT, nv.NVML_ERROR_ARGUMENT_VERSION_MISMATCH, nv.NVML_ERROR_DEPRECATED,
    nv.NVML_ERROR_VGPU_ECC_NOT_SUPPORTED,
)  # fmt: skip
_STATUS_BY_ERROR = {  # these errors concern the whole GPU, and all others only a single query
    nv.NVML_ERROR_GPU_IS_LOST: "lost",
    nv.NVML_ERROR_GPU_NOT_FOUND: "lost",
    nv.NVML_ERROR_RESET_REQUIRED: "reset_required",
}

EVENT_TYPES = {
    "xid": nv.nvmlEventTypeXidCriticalError,
    "ecc_double_bit": nv.nvmlEventTypeDoubleBitEccError,
    "ecc_single_bit": nv.nvmlEventTypeSingleBitEccError,
    "gpu_unavailable": nv.nvmlEventTypeGpuUnavailableError,
    "recovery_action_changed": nv.nvmlEventTypeGpuRecoveryAction,
}

FAST_FIELDS = {
    "recovery": nv.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION,
    "ecc": nv.NVML_FI_DEV_ECC_DBE_VOL_TOTAL,
    "pending": nv.NVML_FI_DEV_REMAPPED_PENDING,
    "failure": nv.NVML_FI_DEV_REMAPPED_FAILURE,
}
SLOW_FIELDS = {"corrected": nv.NVML_FI_DEV_ECC_SBE_VOL_TOTAL, "replays": nv.NVML_FI_DEV_PCIE_REPLAY_COUNTER}
_LINK_ERROR_FIELDS = (
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_REPLAY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_RECOVERY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_CRC,
)


class GpuReadError(Exception):
    """A GPU cannot be read at all. `status` is the value for its reading."""

    def __init__(self, status: str, error: str) -> None:
        super().__init__(error)
        self.status = status

    def to_reading(self) -> dict[str, Any]:
        return {"status": self.status, "error": str(self)}


class GpuDevice:
    """An open GPU."""

    def __init__(self, label: str, handle: Any, page: CallPage) -> None:
        """Read the GPU's identity, using `label` on the call page until then. May raise GpuReadError or NVMLError."""
        self.handle = handle
        self._page = page
        self.unsupported: set[str] = set()
        self.errors: dict[str, str] = {}  # fields whose last query failed
        self.supported: set[str] = set()  # fields that have ever been read; carried over when the GPU is reopened
        self._last_unsupported: set[str] = set()  # "not supported" is a response, so it does not indicate a failure
        self.uuid = label
        self.uuid = self._call("identity", self._query_uuid)
        self.index: int = self._call("identity", lambda: nv.nvmlDeviceGetIndex(handle))
        self.name: str = self._call("identity", lambda: to_str(nv.nvmlDeviceGetName(handle)))
        self.slot: str | None = self._call("identity", lambda: get_pci_bus_id(handle))
        self.serial = self._read_label(nv.nvmlDeviceGetSerial)
        self.vbios = self._read_label(nv.nvmlDeviceGetVbiosVersion)
        self._num_links: int | None = None
        self._unreadable_links = 0
        self._counters: dict[Any, int] = {}
        self._link_counter_query: tuple[str, Sequence[Any]] | None = None
        self._remote_slots: dict[int, str | None] = {}
        # Some drivers lack a field but support the equivalent function.
        self._fallback_queries: dict[str, tuple[str, Callable[[], int]]] = {
            "ecc": ("ecc", lambda: self._query_ecc_total(nv.NVML_MEMORY_ERROR_TYPE_UNCORRECTED)),
            "corrected": ("ecc", lambda: self._query_ecc_total(nv.NVML_MEMORY_ERROR_TYPE_CORRECTED)),
            "pending": ("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[2]),
            "failure": ("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[3]),
            "replays": ("pcie", lambda: nv.nvmlDeviceGetPcieReplayCounter(handle)),
        }
        self._use_fallback: set[str] = set()

    @property
    def address(self) -> int:
        """The handle's address, by which NVML events identify the GPU."""
        return nv.cast(self.handle, nv.c_void_p).value or 0

    def read_fast(self) -> dict[str, Any]:
        """Read the fields of every poll. Raise GpuReadError if the GPU is unusable or no field can be read."""
        reading: dict[str, Any] = {}
        self._read_fields(reading, FAST_FIELDS)
        self._read_item(reading, "reasons", "clocks", lambda: nv.nvmlDeviceGetCurrentClocksEventReasons(self.handle))
        queried = (name for name in (*FAST_FIELDS, "reasons") if name not in self._last_unsupported)
        first_error = next((self.errors[name] for name in queried if name in self.errors), None)
        if first_error is not None and not reading:
            raise GpuReadError("error", first_error)
        return reading

    def read_slow(self) -> dict[str, Any]:
        """Read the other fields. Raise GpuReadError if the GPU is unusable or another GPU has taken its place."""
        reading: dict[str, Any] = {}
        self._read_item(reading, "uuid", "identity", self._query_uuid)
        if reading.pop("uuid", self.uuid) != self.uuid:
            raise GpuReadError("lost", "its UUID changed")
        self._read_fields(reading, SLOW_FIELDS)
        self._read_item(reading, "lanes", "pcie", self._query_lanes)
        self._read_item(reading, "links", "links", self._query_links_up)
        if "links" in reading:
            reading["links_unread"] = self._unreadable_links
        self._read_item(reading, "peers", "links", lambda: self._query_peers(reading.get("links", 0)))
        self._read_link_counters(reading)
        self._read_item(reading, "fabric", "fabric", self._query_fabric)
        self._read_item(reading, "celsius", "temperature", self._query_temperature)
        self._read_item(reading, "processes", "processes", self._query_processes)
        return reading

    def read_recovery_action(self) -> dict[str, Any]:
        """Read only `recovery`, which a GPU that needs a reset still reports. The result is empty on any error."""
        if "recovery" not in self.unsupported:
            with contextlib.suppress(nv.NVMLError):
                query = partial(nv.nvmlDeviceGetFieldValues, self.handle, [FAST_FIELDS["recovery"]])
                value = self._page.call("fields", query, self.uuid)[0]
                if value.nvmlReturn == nv.NVML_SUCCESS:
                    return {"recovery": int(value.value.uiVal)}
        return {}

    def _read_label(self, query: Callable[[Any], str | bytes]) -> str | None:
        """Read what only a vendor needs. Consumer and virtual GPUs have no serial number."""
        try:
            return self._call("identity", lambda: to_str(query(self.handle)))
        except nv.NVMLError:
            return None

    def _call[T](self, call: str, function: Callable[[], T]) -> T:
        """Make a recorded call. Raise GpuReadError if the GPU is unusable, or NVMLError if only this query failed."""
        try:
            return self._page.call(call, function, self.uuid)
        except nv.NVMLError as error:
            raise_if_gpu_unusable(error)
            raise

    def _read_item(self, reading: dict[str, Any], name: str, call: str, function: Callable[[], Any]) -> None:
        if name in self.unsupported:
            return
        try:
            reading[name] = self._call(call, function)
            self._record_success(name)
        except nv.NVMLError as error:
            self._record_error(name, error)

    def _record_success(self, name: str) -> None:
        self.errors.pop(name, None)
        self._last_unsupported.discard(name)
        self.supported.add(name)

    def _record_error(self, name: str, error: Any) -> None:
        """Record a failed query, and disable it if it is unsupported and has never worked."""
        unsupported = error.value in UNSUPPORTED_ERRORS
        self._last_unsupported = self._last_unsupported | {name} if unsupported else self._last_unsupported - {name}
        if unsupported and name not in self.supported:
            self.errors.pop(name, None)
            self.unsupported.add(name)
        else:
            self.errors[name] = str(error)

    def _record_field_error(self, name: str, error: Any) -> None:
        if error.value in UNSUPPORTED_ERRORS and f"field:{name}" not in self.supported:
            self._use_fallback.add(name)
        else:
            self._record_error(name, error)

    def _read_fields(self, reading: dict[str, Any], fields: dict[str, Any]) -> None:
        names = [name for name in fields if name not in self.unsupported and name not in self._use_fallback]
        if names:
            try:
                field_ids = [fields[name] for name in names]
                values = self._call("fields", lambda: nv.nvmlDeviceGetFieldValues(self.handle, field_ids))
            except nv.NVMLError as error:
                values = ()
                for name in names:  # an old driver lacks the function itself
                    self._record_field_error(name, error)
            for name, value in zip(names, values, strict=False):
                if value.nvmlReturn == nv.NVML_SUCCESS:
                    reading[name] = _field_value(value)
                    self._record_success(name)
                    self.supported.add(f"field:{name}")
                else:
                    field_error = nv.NVMLError(value.nvmlReturn)
                    raise_if_gpu_unusable(field_error)
                    self._record_field_error(name, field_error)
        for name in fields:
            if name in self._use_fallback:
                if name in self._fallback_queries:
                    self._read_item(reading, name, *self._fallback_queries[name])
                else:
                    self.unsupported.add(name)

    def _query_uuid(self) -> str:
        return to_str(nv.nvmlDeviceGetUUID(self.handle))

    def _query_ecc_total(self, kind: int) -> int:
        return nv.nvmlDeviceGetTotalEccErrors(self.handle, kind, nv.NVML_VOLATILE_ECC)

    def _query_lanes(self) -> list[int]:
        return [nv.nvmlDeviceGetCurrPcieLinkWidth(self.handle), nv.nvmlDeviceGetMaxPcieLinkWidth(self.handle)]

    def _query_link_count(self) -> int:
        """Return the number of NVLinks. Raise NVMLError if there are none."""
        if self._num_links is None:
            count = nv.nvmlDeviceGetFieldValues(self.handle, [nv.NVML_FI_DEV_NVLINK_LINK_COUNT])[0]
            if count.nvmlReturn != nv.NVML_SUCCESS or not _field_value(count):
                raise nv.NVMLError(count.nvmlReturn or nv.NVML_ERROR_NOT_SUPPORTED)
            self._num_links = _field_value(count)
        return self._num_links

    def _query_links_up(self) -> int:
        """Return the bit mask of links that are up, which includes "sleep" and "active, traffic disabled"."""
        fields = [(nv.NVML_FI_DEV_NVLINK_GET_STATE, link) for link in range(self._query_link_count())]
        values = nv.nvmlDeviceGetFieldValues(self.handle, fields)
        states = {link: _field_value(value) for link, value in enumerate(values) if value.nvmlReturn == nv.NVML_SUCCESS}
        if not states:
            raise nv.NVMLError(values[0].nvmlReturn)
        valid = (nv.NVML_SUCCESS, *UNSUPPORTED_ERRORS)  # a link that is off may report "not supported"
        self._unreadable_links = sum(1 << link for link, value in enumerate(values) if value.nvmlReturn not in valid)
        return sum(1 << link for link, state in states.items() if state != nv.NVML_NVLINK_STATE_INACTIVE)

    def _query_peers(self, links: int) -> dict[str, int]:
        """Return the links to each peer GPU. Peers are cached, because NVML reports none for a link that is down."""
        for link in range(links.bit_length()):
            if links >> link & 1 and link not in self._remote_slots:
                self._remote_slots[link] = self._query_remote_slot(link)
        peers: dict[str, int] = {}
        for link, slot in self._remote_slots.items():
            if slot is not None:
                peers[slot] = peers.get(slot, 0) | 1 << link
        return peers

    def _query_remote_slot(self, link: int) -> str | None:
        """Return the peer GPU's PCI address. Each query has its own deadline, because all links together take long."""
        kind = self._call("links", partial(nv.nvmlDeviceGetNvLinkRemoteDeviceType, self.handle, link))
        if kind != nv.NVML_NVLINK_DEVICE_TYPE_GPU:
            return None
        return to_str(self._call("links", partial(nv.nvmlDeviceGetNvLinkRemotePciInfo, self.handle, link)).busId)

    def _read_link_counters(self, reading: dict[str, Any]) -> None:
        """Read the first supported form: the total of all links, per-link errors, or Blackwell's recoveries."""
        if self._link_counter_query is not None:
            name, fields = self._link_counter_query
            self._read_item(reading, name, "links", partial(self._sum_counters, fields))
            return
        if {"link_errors", "link_recoveries"} <= self.unsupported:
            return
        try:
            links = range(self._call("links", self._query_link_count))
        except nv.NVMLError as error:
            self._record_error("link_errors", error)
            self._record_error("link_recoveries", error)
            return
        queries: list[tuple[str, Sequence[Any]]] = [
            ("link_errors", [(field, ALL_LINKS) for field in _LINK_ERROR_FIELDS]),
            ("link_errors", [(field, link) for field in _LINK_ERROR_FIELDS for link in links]),
            ("link_recoveries", [(nv.NVML_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS, link) for link in links]),
        ]
        for name, fields in queries:
            self.unsupported.discard(name)
            self._read_item(reading, name, "links", partial(self._sum_counters, fields))
            if name in reading:
                self._link_counter_query = name, fields
            if name not in self._last_unsupported:
                return

    def _sum_counters(self, fields: Sequence[Any]) -> int:
        """Sum the counters. Raise NVMLError if none is readable.

        An unreadable counter keeps its last value, or it would look like a burst of errors when it comes back.
        """
        values = nv.nvmlDeviceGetFieldValues(self.handle, fields)
        results = zip(fields, values, strict=True)
        counters = {field: _field_value(value) for field, value in results if value.nvmlReturn == nv.NVML_SUCCESS}
        if not counters:
            raise nv.NVMLError(values[0].nvmlReturn)
        self._counters.update(counters)
        return sum(self._counters.get(field, 0) for field in fields)

    def _query_fabric(self) -> list[int]:
        info = nv.c_nvmlGpuFabricInfo_v2_t()
        nv.nvmlDeviceGetGpuFabricInfoV(self.handle, nv.byref(info))
        if info.state == nv.NVML_GPU_FABRIC_STATE_NOT_SUPPORTED:
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED)
        return [info.state, info.status, info.healthMask]

    def _query_processes(self) -> list[int]:
        try:
            return sorted({process.pid for process in nv.nvmlDeviceGetComputeRunningProcesses_v3(self.handle)})
        except nv.NVMLError as error:
            raise_if_gpu_unusable(error)
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED) from error  # not evidence against the GPU

    def _query_temperature(self) -> int:
        return nv.nvmlDeviceGetTemperature(self.handle, nv.NVML_TEMPERATURE_GPU)


def raise_if_gpu_unusable(error: Any) -> None:
    if error.value in _STATUS_BY_ERROR:
        raise GpuReadError(_STATUS_BY_ERROR[error.value], str(error)) from None


def _field_value(value: Any) -> int:
    return int(value.value.uiVal if value.valueType == nv.NVML_VALUE_TYPE_UNSIGNED_INT else value.value.ullVal)


def get_pci_bus_id(handle: Any) -> str | None:
    """Return the GPU's PCI address, or None on any error, which other queries will report too."""
    try:
        return to_str(nv.nvmlDeviceGetPciInfo(handle).busId)
    except nv.NVMLError:
        return None


def to_str(value: Any) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


class NvmlDriver:
    """An initialized NVML library and the GPUs that could be opened.

    NVML initializes a GPU when its handle is requested. A lookup by UUID may also initialize other GPUs, including a
    hung one, so it is used only if the PCI address is unknown. Indices shift when a GPU disappears; addresses do not.
    """

    def __init__(self, page: CallPage, known: GpuSlots, skip: GpuSlots, only: str | None) -> None:
        """Open all GPUs except those in `skip`, or `only` one of the `known` GPUs."""
        self._call = page.call
        self._page = page
        self._event_set: Any = None
        self.gpus: list[GpuDevice] = []
        self.unreadable: dict[str, GpuReadError] = {}  # listed GPUs that cannot be opened
        self.absent: set[str] = set()  # known GPUs that are definitely gone
        self._call("init", nv.nvmlInit)
        try:
            self.version = str(self._call("init", nv.nvmlSystemGetDriverVersion))
            self.count: int = self._call("count", nv.nvmlDeviceGetCount)
            if only is not None:
                self._open_single(only, known.get(only))
            else:
                self._open_all({gpu: slot for gpu, slot in known.items() if gpu not in skip}, skip)
        except BaseException:
            self.close()
            raise

    def _open_single(self, gpu: str, slot: str | None) -> None:
        self._open_gpu(gpu, slot)
        if not gpu.startswith(INDEX_PREFIX):
            self.gpus = [device for device in self.gpus if device.uuid == gpu]  # another GPU may have its slot now
        if not self.gpus and gpu not in self.unreadable:
            self.absent = {gpu}

    def _open_all(self, wanted: GpuSlots, skip: GpuSlots) -> None:
        for gpu, slot in sorted(wanted.items()):
            if slot is not None:
                self._open_gpu(gpu, slot)
        opened = {gpu.index: gpu.slot for gpu in self.gpus}
        untouchable = {**skip, **{gpu: wanted[gpu] for gpu in self.unreadable}}
        for index in find_safe_indices(self.count, opened, untouchable):
            self._open_gpu(f"{INDEX_PREFIX}{index}", None)
        listed = {gpu.uuid for gpu in self.gpus} | self.unreadable.keys()
        # A GPU without a known slot is definitely gone only if every listed GPU was identified.
        all_open = len(self.gpus) == self.count
        self.absent = {gpu for gpu, slot in wanted.items() if gpu not in listed and (slot is not None or all_open)}

    def _open_gpu(self, gpu: str, slot: str | None) -> None:
        if slot is not None:
            get_handle = partial(nv.nvmlDeviceGetHandleByPciBusId, slot.encode())
        elif gpu.startswith(INDEX_PREFIX):
            get_handle = partial(nv.nvmlDeviceGetHandleByIndex, int(gpu.removeprefix(INDEX_PREFIX)))
        else:
            get_handle = partial(nv.nvmlDeviceGetHandleByUUID, gpu)
        try:
            device = GpuDevice(gpu, self._call("handle", get_handle, gpu), self._page)
            if all(device.uuid != other.uuid for other in self.gpus):
                self.gpus.append(device)
        except nv.NVMLError as error:
            if error.value != nv.NVML_ERROR_NOT_FOUND:
                self.unreadable[gpu] = GpuReadError(_STATUS_BY_ERROR.get(error.value, "error"), str(error))
        except GpuReadError as error:
            self.unreadable[gpu] = error

    def register_events(self) -> dict[str, str]:
        """Register each GPU for the `EVENT_TYPES` that it supports. Return the errors by UUID."""
        self._call("event_set", self._free_event_set)
        self._event_set = events = self._call("event_set", nv.nvmlEventSetCreate)
        errors: dict[str, str] = {}
        for gpu in self.gpus:
            try:
                supported = self._call("register", partial(nv.nvmlDeviceGetSupportedEventTypes, gpu.handle), gpu.uuid)
                gpu.unsupported |= {name for name, bit in EVENT_TYPES.items() if not bit & supported}
                if mask := sum(EVENT_TYPES.values()) & supported:
                    self._call("register", partial(nv.nvmlDeviceRegisterEvents, gpu.handle, mask, events), gpu.uuid)
            except nv.NVMLError as error:
                if error.value in UNSUPPORTED_ERRORS:
                    gpu.unsupported |= set(EVENT_TYPES)
                else:
                    errors[gpu.uuid] = str(error)
        return errors

    def wait_for_event(self, timeout_ms: int) -> tuple[int, str, int] | None:
        """Return the next event as (GPU handle address, signal, data), or None on timeout."""
        try:
            data = self._call("wait", lambda: nv.nvmlEventSetWait_v2(self._event_set, timeout_ms))
        except nv.NVMLError as error:
            if error.value == nv.NVML_ERROR_TIMEOUT:
                return None
            raise
        signal = next((name for name, bit in EVENT_TYPES.items() if data.eventType & bit), f"event:{data.eventType:#x}")
        return nv.cast(data.device, nv.c_void_p).value or 0, signal, data.eventData

    def close(self) -> None:
        for release in (self._free_event_set, nv.nvmlShutdown):
            with contextlib.suppress(nv.NVMLError):  # whatever remains is released when the process exits
                self._call("shutdown", release)

    def _free_event_set(self) -> None:
        """Free the event set. NVML keeps its registrations until then."""
        events, self._event_set = self._event_set, None
        if events is not None:
            nv.nvmlEventSetFree(events)
