"""NVML, initialised, and the GPUs it lists. Never import this in a process that must not hang.

One GPU through pynvml, as a child of the watchdog reads it. Never import this in a process that must not hang.

Every call is announced in the call page first. What a GPU does not support is found out once, noted and skipped;
but what it has answered before, it does support, so that is asked for again.
A reading is a flat dict, small enough to send often:

    status     "ok", "lost", "reset_required" or "error"; `error` then says which
    recovery   the driver's recovery action (field 230)                   ecc       uncorrectable errors, volatile
    pending    1: a row waits for a reset to be remapped                  failure   1: a row could not be remapped
    reasons    clock event reasons (bits)                                 corrected corrected ECC errors, volatile
    replays    PCIe replay counter (32 bits, wraps)                       links     bits of the NVLinks that are up
    link_errors NVLink replays + recoveries + CRC errors, all links       fabric    [state, status, health mask]
    links_unread bits of the NVLinks whose state could not be read; they are not among `links`
    link_recoveries times that an NVLink recovered: what Blackwell counts in place of `link_errors`
    peers      slot of a GPU -> bits of the NVLinks that lead to it; none where they lead to a switch
    celsius    temperature of the GPU                                     processes pids that compute on it
    errors     item -> error, of what could not be read this time; the GPU is fine while it answers anything

The first five are read at each poll, the others once a second.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import pynvml as nv

from watchdog.nvml.call_page import CallPage
from watchdog.nvml.enumeration import INDEX_PREFIX, GpuSlots, find_safe_indices

T = TypeVar("T")

ALL_LINKS = 0xFFFFFFFF
"""The scope of an NVLink field that means all links. nvml.h promises it for some fields only."""
UNSUPPORTED_ERRORS = (nv.NVML_ERROR_NOT_SUPPORTED, nv.NVML_ERROR_FUNCTION_NOT_FOUND, nv.NVML_ERROR_NO_PERMISSION,
               nv.NVML_ERROR_INVALID_ARGUMENT, nv.NVML_ERROR_ARGUMENT_VERSION_MISMATCH, nv.NVML_ERROR_DEPRECATED,
               nv.NVML_ERROR_VGPU_ECC_NOT_SUPPORTED)  # fmt: skip
_GPU_LOST_ERRORS = (nv.NVML_ERROR_GPU_IS_LOST, nv.NVML_ERROR_GPU_NOT_FOUND)

FAST_FIELDS = {
    "recovery": nv.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION,
    "ecc": nv.NVML_FI_DEV_ECC_DBE_VOL_TOTAL,
    "pending": nv.NVML_FI_DEV_REMAPPED_PENDING,
    "failure": nv.NVML_FI_DEV_REMAPPED_FAILURE,
}
SLOW_FIELDS = {
    "corrected": nv.NVML_FI_DEV_ECC_SBE_VOL_TOTAL,
    "replays": nv.NVML_FI_DEV_PCIE_REPLAY_COUNTER,
}
_LINK_ERROR_FIELDS = (
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_REPLAY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_RECOVERY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_CRC,
)
_LINK_RECOVERY_FIELDS = (nv.NVML_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS,)


class GpuReadError(Exception):
    """A GPU answered so that reading on makes no sense; `status` as in a reading."""

    def __init__(self, status: str, error: str) -> None:
        super().__init__(error)
        self.status = status

    def to_reading(self) -> dict[str, Any]:
        return {"status": self.status, "error": str(self)}


class GpuDevice:
    """One GPU that could be opened."""

    def __init__(self, label: str, handle: Any, page: CallPage) -> None:
        """`label` names it in the call page until its UUID has been read. Raises Trouble or NVMLError."""
        self._label = label
        self._handle = handle
        self._page = page
        self.unsupported: set[str] = set()
        """What this GPU does not support."""
        self.errors: dict[str, str] = {}
        """What could not be read when it was last asked for."""
        self.supported: set[str] = set()
        """What has been read at any time; who opens the GPU anew hands it on."""
        self._last_unsupported: set[str] = set()
        """What it has last called unsupported. That is an answer: it does not show that the GPU is failing."""
        self.uuid: str = self._call("identity", lambda: to_str(nv.nvmlDeviceGetUUID(handle)))
        self._label = self.uuid
        self.index: int = self._call("identity", lambda: nv.nvmlDeviceGetIndex(handle))
        self.name: str = self._call("identity", lambda: to_str(nv.nvmlDeviceGetName(handle)))
        self.slot: str | None = self._call("identity", lambda: get_pci_bus_id(handle))
        self._num_links: int | None = None
        self._unreadable_links = 0
        self._counters: dict[Any, int] = {}
        self._link_counter_query: tuple[str, Sequence[Any]] | None = None
        self._remote_slots: dict[int, str | None] = {}
        self._fallback_queries: dict[str, Callable[[], int]] = {
            "ecc": lambda: self._call("ecc", lambda: self._query_ecc_total(nv.NVML_MEMORY_ERROR_TYPE_UNCORRECTED)),
            "corrected": lambda: self._call("ecc", lambda: self._query_ecc_total(nv.NVML_MEMORY_ERROR_TYPE_CORRECTED)),
            "pending": lambda: self._call("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[2]),
            "failure": lambda: self._call("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[3]),
            "replays": lambda: self._call("pcie", lambda: nv.nvmlDeviceGetPcieReplayCounter(handle)),
        }
        """For drivers that answer a function and not its field."""
        self._use_fallback: set[str] = set()

    @property
    def address(self) -> int:
        """The handle as NVML's events name it."""
        return nv.cast(self._handle, nv.c_void_p).value or 0

    @property
    def handle(self) -> Any:
        return self._handle

    def read_fast(self) -> dict[str, Any]:
        """Raises Trouble("error") when nothing at all can be read."""
        reading: dict[str, Any] = {}
        self._read_fields(reading, "fields", FAST_FIELDS)
        self._read_item(reading, "reasons", "clocks", lambda: nv.nvmlDeviceGetCurrentClocksEventReasons(self._handle))
        asked = (name for name in (*FAST_FIELDS, "reasons") if name not in self._last_unsupported)
        failed = next((self.errors[name] for name in asked if name in self.errors), None)
        if failed is not None and not reading:
            raise GpuReadError("error", failed)
        return reading

    def read_slow(self) -> dict[str, Any]:
        """Raises Trouble("lost") too when another GPU has taken this one's place."""
        reading: dict[str, Any] = {}
        self._read_item(reading, "uuid", "identity", lambda: to_str(nv.nvmlDeviceGetUUID(self._handle)))
        if reading.pop("uuid", self.uuid) != self.uuid:
            raise GpuReadError("lost", "its UUID changed")
        self._read_fields(reading, "fields", SLOW_FIELDS)
        self._read_item(reading, "links", "links", self._query_links_up)
        if "links" in reading:
            reading["links_unread"] = self._unreadable_links
        self._read_item(reading, "peers", "links", lambda: self._query_peers(reading.get("links", 0)))
        self._read_link_counters(reading)
        self._read_item(reading, "fabric", "fabric", self._query_fabric)
        self._read_item(reading, "celsius", "temperature", self._query_temperature)
        self._read_item(reading, "processes", "processes", self._query_processes)
        return reading

    def _call(self, call: str, function: Callable[[], T]) -> T:
        """Raises Trouble where the GPU itself is to blame, NVMLError for what cannot be told."""
        self._page.begin_call(call, self._label)
        try:
            return function()
        except nv.NVMLError as error:
            raise_if_gpu_unusable(error)
            raise
        finally:
            self._page.end_call()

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
        """It was not read: for good where it is not supported, and never was."""
        refused = error.value in UNSUPPORTED_ERRORS
        self._last_unsupported = self._last_unsupported | {name} if refused else self._last_unsupported - {name}
        if refused and name not in self.supported:
            self.errors.pop(name, None)
            self.unsupported.add(name)
        else:
            self.errors[name] = str(error)

    def _record_field_error(self, name: str, error: Any) -> None:
        if error.value in UNSUPPORTED_ERRORS and f"field:{name}" not in self.supported:
            self._use_fallback.add(name)
        else:
            self._record_error(name, error)

    def _read_fields(self, reading: dict[str, Any], call: str, fields: dict[str, Any]) -> None:
        names = [name for name in fields if name not in self.unsupported and name not in self._use_fallback]
        if names:
            try:
                wanted = [fields[name] for name in names]
                values = self._call(call, lambda: nv.nvmlDeviceGetFieldValues(self._handle, wanted))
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
                    wrong = nv.NVMLError(value.nvmlReturn)
                    raise_if_gpu_unusable(wrong)
                    self._record_field_error(name, wrong)
        for name in fields:
            if name in self._use_fallback and name not in self.unsupported:
                if name in self._fallback_queries:
                    self._read_item(reading, name, call, self._fallback_queries[name])
                else:
                    self.unsupported.add(name)

    def _query_ecc_total(self, kind: int) -> int:
        return nv.nvmlDeviceGetTotalEccErrors(self._handle, kind, nv.NVML_VOLATILE_ECC)

    def _query_link_count(self) -> int:
        """Raises NVMLError where there are none."""
        if self._num_links is None:
            count = nv.nvmlDeviceGetFieldValues(self._handle, [nv.NVML_FI_DEV_NVLINK_LINK_COUNT])[0]
            if count.nvmlReturn != nv.NVML_SUCCESS or not _field_value(count):
                raise nv.NVMLError(count.nvmlReturn or nv.NVML_ERROR_NOT_SUPPORTED)
            self._num_links = _field_value(count)
        return self._num_links

    def _query_links_up(self) -> int:
        """Bit mask of links that are up. Raises NVMLError where there are none."""
        wanted = [(nv.NVML_FI_DEV_NVLINK_GET_STATE, link) for link in range(self._query_link_count())]
        states = nv.nvmlDeviceGetFieldValues(self._handle, wanted)
        told = {link: _field_value(value) for link, value in enumerate(states) if value.nvmlReturn == nv.NVML_SUCCESS}
        if not told:
            raise nv.NVMLError(states[0].nvmlReturn)
        answers = (nv.NVML_SUCCESS, *UNSUPPORTED_ERRORS)  # "not supported" may be said of one that is off
        self._unreadable_links = sum(1 << link for link, value in enumerate(states) if value.nvmlReturn not in answers)
        # Asleep and "active, traffic disabled" are not broken.
        return sum(1 << link for link, state in told.items() if state != nv.NVML_NVLINK_STATE_INACTIVE)

    def _query_peers(self, links: int) -> dict[str, int]:
        """Each link is asked for once, while it is up: NVML knows no other end of one that is down."""
        for link in range(links.bit_length()):
            if links >> link & 1 and link not in self._remote_slots:
                self._remote_slots[link] = self._query_remote_slot(link)
        peers: dict[str, int] = {}
        for link, slot in self._remote_slots.items():
            if slot is not None:
                peers[slot] = peers.get(slot, 0) | 1 << link
        return peers

    def _query_remote_slot(self, link: int) -> str | None:
        """The slot of the GPU there. Each question counts as a call of its own: all links together take long."""
        kind = self._call("links", partial(nv.nvmlDeviceGetNvLinkRemoteDeviceType, self._handle, link))
        if kind != nv.NVML_NVLINK_DEVICE_TYPE_GPU:
            return None
        return to_str(self._call("links", partial(nv.nvmlDeviceGetNvLinkRemotePciInfo, self._handle, link)).busId)

    def _read_link_counters(self, reading: dict[str, Any]) -> None:
        """By the first way that this GPU and its driver answer: in one sum, link by link, or what Blackwell counts."""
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
        ways: list[tuple[str, Sequence[Any]]] = [
            ("link_errors", [(field, ALL_LINKS) for field in _LINK_ERROR_FIELDS]),
            ("link_errors", [(field, link) for field in _LINK_ERROR_FIELDS for link in links]),
            ("link_recoveries", [(field, link) for field in _LINK_RECOVERY_FIELDS for link in links]),
        ]
        for name, fields in ways:
            self.unsupported.discard(name)
            self._read_item(reading, name, "links", partial(self._sum_counters, fields))
            if name in reading:
                self._link_counter_query = name, fields
            if name not in self._last_unsupported:
                return

    def _sum_counters(self, fields: Sequence[Any]) -> int:
        """Of counters. One that is not told is as it was: its return would look like a burst of errors.

        Raises NVMLError where none is told.
        """
        values = nv.nvmlDeviceGetFieldValues(self._handle, fields)
        answers = zip(fields, values, strict=True)
        told = {field: _field_value(value) for field, value in answers if value.nvmlReturn == nv.NVML_SUCCESS}
        if not told:
            raise nv.NVMLError(values[0].nvmlReturn)
        self._counters.update(told)
        return sum(self._counters.get(field, 0) for field in fields)

    def _query_fabric(self) -> list[int]:
        info = nv.c_nvmlGpuFabricInfo_v2_t()
        nv.nvmlDeviceGetGpuFabricInfoV(self._handle, nv.byref(info))
        if info.state == nv.NVML_GPU_FABRIC_STATE_NOT_SUPPORTED:
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED)
        return [info.state, info.status, info.healthMask]

    def _query_processes(self) -> list[int]:
        """Where they cannot be told, that says nothing against the GPU."""
        try:
            return sorted({one.pid for one in nv.nvmlDeviceGetComputeRunningProcesses_v3(self._handle)})
        except nv.NVMLError as error:
            if error.value in (*_GPU_LOST_ERRORS, nv.NVML_ERROR_RESET_REQUIRED):
                raise
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED) from error

    def _query_temperature(self) -> int:
        return nv.nvmlDeviceGetTemperature(self._handle, nv.NVML_TEMPERATURE_GPU)


def classify_nvml_error(error: Any) -> GpuReadError:
    """What an error that is more than "not supported" says of the GPU that it was got for."""
    if error.value in _GPU_LOST_ERRORS:
        return GpuReadError("lost", str(error))
    if error.value == nv.NVML_ERROR_RESET_REQUIRED:
        return GpuReadError("reset_required", str(error))
    return GpuReadError("error", str(error))


def raise_if_gpu_unusable(error: Any) -> None:
    """Raise Trouble where the GPU cannot be read at all. Any other error speaks of what was asked for only."""
    trouble = classify_nvml_error(error)
    if trouble.status != "error":
        raise trouble from None


def _field_value(value: Any) -> int:
    if value.valueType == nv.NVML_VALUE_TYPE_UNSIGNED_INT:
        return int(value.value.uiVal)
    return int(value.value.ullVal)


def get_pci_bus_id(handle: Any) -> str | None:
    """The address on the PCI bus: it stays when another GPU is put there. Whatever is wrong, others say so too."""
    try:
        return to_str(nv.nvmlDeviceGetPciInfo(handle).busId)
    except nv.NVMLError:
        return None


def to_str(value: Any) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)


EVENT_TYPES = {
    "xid": nv.nvmlEventTypeXidCriticalError,
    "ecc_double_bit": nv.nvmlEventTypeDoubleBitEccError,
    "ecc_single_bit": nv.nvmlEventTypeSingleBitEccError,
    "gpu_unavailable": nv.nvmlEventTypeGpuUnavailableError,
    "recovery_action_changed": nv.nvmlEventTypeGpuRecoveryAction,
}
"""Signal -> event type. `xid` comes with its number."""


class NvmlDriver:
    """The GPUs that could be opened, and what became of the others.

    NVML initialises a GPU when its handle is asked for, and no other where it is named by its slot or its index. To
    find a UUID it may initialise any on its way, one that hangs included: so that way is only taken for a GPU whose
    slot is not known. Slots stay, indices shift when a GPU goes.
    """

    def __init__(self, page: CallPage, known: GpuSlots, skip: GpuSlots, only: str | None) -> None:
        """`skip`: not to be touched. `only`: one of `known`, and no other."""
        self._page = page
        self._event_set: Any = None
        self.gpus: list[GpuDevice] = []
        self.unreadable: dict[str, GpuReadError] = {}
        """GPUs that are listed and cannot be opened."""
        self.absent: set[str] = set()
        """Those of `known` that are certainly not there."""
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
            self.gpus = [one for one in self.gpus if one.uuid == gpu]  # another may have taken its slot
        if not self.gpus and gpu not in self.unreadable:
            self.absent = {gpu}

    def _open_all(self, wanted: GpuSlots, skip: GpuSlots) -> None:
        for gpu, slot in sorted(wanted.items()):
            if slot is not None:
                self._open_gpu(gpu, slot)
        opened = {gpu.index: gpu.slot for gpu in self.gpus}
        free = find_safe_indices(self.count, opened, {**skip, **{gpu: wanted[gpu] for gpu in self.unreadable}})
        for index in free:
            self._open_gpu(f"{INDEX_PREFIX}{index}", None)
        found = {gpu.uuid for gpu in self.gpus} | self.unreadable.keys()
        # One whose slot is not known can be missed only where nobody can be it.
        everyone = len(self.gpus) == self.count
        self.absent = {gpu for gpu, slot in wanted.items() if gpu not in found and (slot is not None or everyone)}

    def _open_gpu(self, gpu: str, slot: str | None) -> None:
        """Name it by its slot, its index or, where neither is known, its UUID."""
        _, by_index, index = gpu.partition(INDEX_PREFIX)
        if slot is not None:
            find = partial(nv.nvmlDeviceGetHandleByPciBusId, slot.encode())
        elif by_index:
            find = partial(nv.nvmlDeviceGetHandleByIndex, int(index))
        else:
            find = partial(nv.nvmlDeviceGetHandleByUUID, gpu)
        try:
            found = GpuDevice(gpu, self._call("handle", find, gpu), self._page)
            if all(found.uuid != one.uuid for one in self.gpus):
                self.gpus.append(found)
        except nv.NVMLError as error:
            if error.value != nv.NVML_ERROR_NOT_FOUND:
                self.unreadable[gpu] = classify_nvml_error(error)
        except GpuReadError as trouble:
            self.unreadable[gpu] = trouble

    def _call(self, call: str, function: Callable[[], T], gpu: str = "") -> T:
        self._page.begin_call(call, gpu)
        try:
            return function()
        finally:
            self._page.end_call()

    def register_events(self) -> dict[str, str]:
        """Register for all wanted events that the GPUs support. Returns what went wrong, by UUID."""
        self._call("event_set", self._free_event_set)
        self._event_set = events = self._call("event_set", nv.nvmlEventSetCreate)
        wrong: dict[str, str] = {}
        for gpu in self.gpus:
            try:
                supported = self._call("register", partial(nv.nvmlDeviceGetSupportedEventTypes, gpu.handle), gpu.uuid)
                wanted = sum(EVENT_TYPES.values()) & supported
                gpu.unsupported |= {name for name, bit in EVENT_TYPES.items() if not bit & supported}
                if wanted:
                    self._call("register", partial(nv.nvmlDeviceRegisterEvents, gpu.handle, wanted, events), gpu.uuid)
            except nv.NVMLError as error:
                if error.value in UNSUPPORTED_ERRORS:
                    gpu.unsupported |= set(EVENT_TYPES)
                else:
                    wrong[gpu.uuid] = str(error)
        return wrong

    def wait_for_event(self, timeout_ms: int) -> tuple[int, str, int] | None:
        """(address of the GPU's handle, signal, data) of the next event; None when there was none in time."""
        try:
            data = self._call("wait", lambda: nv.nvmlEventSetWait_v2(self._event_set, timeout_ms))
        except nv.NVMLError as error:
            if error.value == nv.NVML_ERROR_TIMEOUT:
                return None
            raise
        signal = next((name for name, bit in EVENT_TYPES.items() if data.eventType & bit), f"event:{data.eventType:#x}")
        return nv.cast(data.device, nv.c_void_p).value or 0, signal, data.eventData

    def close(self) -> None:
        """Let go of everything. What cannot be released ends with the process."""
        for release in (self._free_event_set, nv.nvmlShutdown):
            try:
                self._call("shutdown", release)
            except nv.NVMLError:
                pass

    def _free_event_set(self) -> None:
        """NVML keeps a set, and what it registered for, until it is freed."""
        events, self._event_set = self._event_set, None
        if events is not None:
            nv.nvmlEventSetFree(events)
