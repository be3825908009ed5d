"""One GPU through pynvml, as a child of the watchdog reads it. Never import this in a process that must not hang.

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

from watchdog.call_page import CallPage

T = TypeVar("T")

ALL_LINKS = 0xFFFFFFFF
"""The scope of an NVLink field that means all links. nvml.h promises it for some fields only."""
UNSUPPORTED = (nv.NVML_ERROR_NOT_SUPPORTED, nv.NVML_ERROR_FUNCTION_NOT_FOUND, nv.NVML_ERROR_NO_PERMISSION,
               nv.NVML_ERROR_INVALID_ARGUMENT, nv.NVML_ERROR_ARGUMENT_VERSION_MISMATCH, nv.NVML_ERROR_DEPRECATED,
               nv.NVML_ERROR_VGPU_ECC_NOT_SUPPORTED)  # fmt: skip
_GONE = (nv.NVML_ERROR_GPU_IS_LOST, nv.NVML_ERROR_GPU_NOT_FOUND)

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
_LINK_ERRORS = (
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_REPLAY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_RECOVERY,
    nv.NVML_FI_DEV_NVLINK_ERROR_DL_CRC,
)
_LINK_RECOVERIES = (nv.NVML_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS,)


class Trouble(Exception):
    """A GPU answered so that reading on makes no sense; `status` as in a reading."""

    def __init__(self, status: str, error: str) -> None:
        super().__init__(error)
        self.status = status

    def as_reading(self) -> dict[str, Any]:
        return {"status": self.status, "error": str(self)}


class Gpu:
    """One GPU that could be opened."""

    def __init__(self, label: str, handle: Any, page: CallPage) -> None:
        """`label` names it in the call page until its UUID has been read. Raises Trouble or NVMLError."""
        self._label = label
        self._handle = handle
        self._page = page
        self.missing: set[str] = set()
        """What this GPU does not support."""
        self.errors: dict[str, str] = {}
        """What could not be read when it was last asked for."""
        self.answered: set[str] = set()
        """What has been read at any time; who opens the GPU anew hands it on."""
        self._refused: set[str] = set()
        """What it has last called unsupported. That is an answer: it does not show that the GPU is failing."""
        self.uuid: str = self._ask("identity", lambda: text(nv.nvmlDeviceGetUUID(handle)))
        self._label = self.uuid
        self.index: int = self._ask("identity", lambda: nv.nvmlDeviceGetIndex(handle))
        self.name: str = self._ask("identity", lambda: text(nv.nvmlDeviceGetName(handle)))
        self.slot: str | None = self._ask("identity", lambda: slot_of(handle))
        self._links: int | None = None
        self._links_unread = 0
        self._counters: dict[Any, int] = {}
        self._link_way: tuple[str, Sequence[Any]] | None = None
        self._far_ends: dict[int, str | None] = {}
        self._other_ways: dict[str, Callable[[], int]] = {
            "ecc": lambda: self._ask("ecc", lambda: self._ecc_total(nv.NVML_MEMORY_ERROR_TYPE_UNCORRECTED)),
            "corrected": lambda: self._ask("ecc", lambda: self._ecc_total(nv.NVML_MEMORY_ERROR_TYPE_CORRECTED)),
            "pending": lambda: self._ask("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[2]),
            "failure": lambda: self._ask("rows", lambda: nv.nvmlDeviceGetRemappedRows(handle)[3]),
            "replays": lambda: self._ask("pcie", lambda: nv.nvmlDeviceGetPcieReplayCounter(handle)),
        }
        """For drivers that answer a function and not its field."""
        self._by_function: set[str] = set()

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
        self._read(reading, "reasons", "clocks", lambda: nv.nvmlDeviceGetCurrentClocksEventReasons(self._handle))
        asked = (name for name in (*FAST_FIELDS, "reasons") if name not in self._refused)
        failed = next((self.errors[name] for name in asked if name in self.errors), None)
        if failed is not None and not reading:
            raise Trouble("error", failed)
        return reading

    def read_slow(self) -> dict[str, Any]:
        """Raises Trouble("lost") too when another GPU has taken this one's place."""
        reading: dict[str, Any] = {}
        self._read(reading, "uuid", "identity", lambda: text(nv.nvmlDeviceGetUUID(self._handle)))
        if reading.pop("uuid", self.uuid) != self.uuid:
            raise Trouble("lost", "its UUID changed")
        self._read_fields(reading, "fields", SLOW_FIELDS)
        self._read(reading, "links", "links", self._links_up)
        if "links" in reading:
            reading["links_unread"] = self._links_unread
        self._read(reading, "peers", "links", lambda: self._peers_of(reading.get("links", 0)))
        self._read_link_counters(reading)
        self._read(reading, "fabric", "fabric", self._fabric)
        self._read(reading, "celsius", "temperature", self._temperature)
        self._read(reading, "processes", "processes", self._processes)
        return reading

    def _ask(self, call: str, function: Callable[[], T]) -> T:
        """Raises Trouble where the GPU itself is to blame, NVMLError for what cannot be told."""
        self._page.enter(call, self._label)
        try:
            return function()
        except nv.NVMLError as error:
            raise_trouble(error)
            raise
        finally:
            self._page.leave()

    def _read(self, reading: dict[str, Any], name: str, call: str, function: Callable[[], Any]) -> None:
        if name in self.missing:
            return
        try:
            reading[name] = self._ask(call, function)
            self._note_answer(name)
        except nv.NVMLError as error:
            self._note(name, error)

    def _note_answer(self, name: str) -> None:
        self.errors.pop(name, None)
        self._refused.discard(name)
        self.answered.add(name)

    def _note(self, name: str, error: Any) -> None:
        """It was not read: for good where it is not supported, and never was."""
        refused = error.value in UNSUPPORTED
        self._refused = self._refused | {name} if refused else self._refused - {name}
        if refused and name not in self.answered:
            self.errors.pop(name, None)
            self.missing.add(name)
        else:
            self.errors[name] = str(error)

    def _note_field(self, name: str, error: Any) -> None:
        if error.value in UNSUPPORTED and f"field:{name}" not in self.answered:
            self._by_function.add(name)
        else:
            self._note(name, error)

    def _read_fields(self, reading: dict[str, Any], call: str, fields: dict[str, Any]) -> None:
        names = [name for name in fields if name not in self.missing and name not in self._by_function]
        if names:
            try:
                wanted = [fields[name] for name in names]
                values = self._ask(call, lambda: nv.nvmlDeviceGetFieldValues(self._handle, wanted))
            except nv.NVMLError as error:
                values = ()
                for name in names:  # an old driver lacks the function itself
                    self._note_field(name, error)
            for name, value in zip(names, values, strict=False):
                if value.nvmlReturn == nv.NVML_SUCCESS:
                    reading[name] = _number(value)
                    self._note_answer(name)
                    self.answered.add(f"field:{name}")
                else:
                    wrong = nv.NVMLError(value.nvmlReturn)
                    raise_trouble(wrong)
                    self._note_field(name, wrong)
        for name in fields:
            if name in self._by_function and name not in self.missing:
                if name in self._other_ways:
                    self._read(reading, name, call, self._other_ways[name])
                else:
                    self.missing.add(name)

    def _ecc_total(self, kind: int) -> int:
        return nv.nvmlDeviceGetTotalEccErrors(self._handle, kind, nv.NVML_VOLATILE_ECC)

    def _link_count(self) -> int:
        """Raises NVMLError where there are none."""
        if self._links is None:
            count = nv.nvmlDeviceGetFieldValues(self._handle, [nv.NVML_FI_DEV_NVLINK_LINK_COUNT])[0]
            if count.nvmlReturn != nv.NVML_SUCCESS or not _number(count):
                raise nv.NVMLError(count.nvmlReturn or nv.NVML_ERROR_NOT_SUPPORTED)
            self._links = _number(count)
        return self._links

    def _links_up(self) -> int:
        """Bit mask of links that are up. Raises NVMLError where there are none."""
        wanted = [(nv.NVML_FI_DEV_NVLINK_GET_STATE, link) for link in range(self._link_count())]
        states = nv.nvmlDeviceGetFieldValues(self._handle, wanted)
        told = {link: _number(value) for link, value in enumerate(states) if value.nvmlReturn == nv.NVML_SUCCESS}
        if not told:
            raise nv.NVMLError(states[0].nvmlReturn)
        answers = (nv.NVML_SUCCESS, *UNSUPPORTED)  # "not supported" may be said of one that is off
        self._links_unread = sum(1 << link for link, value in enumerate(states) if value.nvmlReturn not in answers)
        # Asleep and "active, traffic disabled" are not broken.
        return sum(1 << link for link, state in told.items() if state != nv.NVML_NVLINK_STATE_INACTIVE)

    def _peers_of(self, links: int) -> dict[str, int]:
        """Each link is asked for once, while it is up: NVML knows no other end of one that is down."""
        for link in range(links.bit_length()):
            if links >> link & 1 and link not in self._far_ends:
                self._far_ends[link] = self._far_end(link)
        peers: dict[str, int] = {}
        for link, slot in self._far_ends.items():
            if slot is not None:
                peers[slot] = peers.get(slot, 0) | 1 << link
        return peers

    def _far_end(self, link: int) -> str | None:
        """The slot of the GPU there. Each question counts as a call of its own: all links together take long."""
        kind = self._ask("links", partial(nv.nvmlDeviceGetNvLinkRemoteDeviceType, self._handle, link))
        if kind != nv.NVML_NVLINK_DEVICE_TYPE_GPU:
            return None
        return text(self._ask("links", partial(nv.nvmlDeviceGetNvLinkRemotePciInfo, self._handle, link)).busId)

    def _read_link_counters(self, reading: dict[str, Any]) -> None:
        """By the first way that this GPU and its driver answer: in one sum, link by link, or what Blackwell counts."""
        if self._link_way is not None:
            name, fields = self._link_way
            self._read(reading, name, "links", partial(self._sum_of, fields))
            return
        if {"link_errors", "link_recoveries"} <= self.missing:
            return
        try:
            links = range(self._ask("links", self._link_count))
        except nv.NVMLError as error:
            self._note("link_errors", error)
            self._note("link_recoveries", error)
            return
        ways: list[tuple[str, Sequence[Any]]] = [
            ("link_errors", [(field, ALL_LINKS) for field in _LINK_ERRORS]),
            ("link_errors", [(field, link) for field in _LINK_ERRORS for link in links]),
            ("link_recoveries", [(field, link) for field in _LINK_RECOVERIES for link in links]),
        ]
        for name, fields in ways:
            self.missing.discard(name)
            self._read(reading, name, "links", partial(self._sum_of, fields))
            if name in reading:
                self._link_way = name, fields
            if name not in self._refused:
                return

    def _sum_of(self, fields: Sequence[Any]) -> int:
        """Of counters. One that is not told is as it was: its return would look like a burst of errors.

        Raises NVMLError where none is told.
        """
        values = nv.nvmlDeviceGetFieldValues(self._handle, fields)
        answers = zip(fields, values, strict=True)
        told = {field: _number(value) for field, value in answers if value.nvmlReturn == nv.NVML_SUCCESS}
        if not told:
            raise nv.NVMLError(values[0].nvmlReturn)
        self._counters.update(told)
        return sum(self._counters.get(field, 0) for field in fields)

    def _fabric(self) -> list[int]:
        info = nv.c_nvmlGpuFabricInfo_v2_t()
        nv.nvmlDeviceGetGpuFabricInfoV(self._handle, nv.byref(info))
        if info.state == nv.NVML_GPU_FABRIC_STATE_NOT_SUPPORTED:
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED)
        return [info.state, info.status, info.healthMask]

    def _processes(self) -> list[int]:
        """Where they cannot be told, that says nothing against the GPU."""
        try:
            return sorted({one.pid for one in nv.nvmlDeviceGetComputeRunningProcesses_v3(self._handle)})
        except nv.NVMLError as error:
            if error.value in (*_GONE, nv.NVML_ERROR_RESET_REQUIRED):
                raise
            raise nv.NVMLError(nv.NVML_ERROR_NOT_SUPPORTED) from error

    def _temperature(self) -> int:
        return nv.nvmlDeviceGetTemperature(self._handle, nv.NVML_TEMPERATURE_GPU)


def trouble_of(error: Any) -> Trouble:
    """What an error that is more than "not supported" says of the GPU that it was got for."""
    if error.value in _GONE:
        return Trouble("lost", str(error))
    if error.value == nv.NVML_ERROR_RESET_REQUIRED:
        return Trouble("reset_required", str(error))
    return Trouble("error", str(error))


def raise_trouble(error: Any) -> None:
    """Raise Trouble where the GPU cannot be read at all. Any other error speaks of what was asked for only."""
    trouble = trouble_of(error)
    if trouble.status != "error":
        raise trouble from None


def _number(value: Any) -> int:
    if value.valueType == nv.NVML_VALUE_TYPE_UNSIGNED_INT:
        return int(value.value.uiVal)
    return int(value.value.ullVal)


def slot_of(handle: Any) -> str | None:
    """The address on the PCI bus: it stays when another GPU is put there. Whatever is wrong, others say so too."""
    try:
        return text(nv.nvmlDeviceGetPciInfo(handle).busId)
    except nv.NVMLError:
        return None


def text(value: Any) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
