"""NVML, initialised, and the GPUs it lists. Never import this in a process that must not hang."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import pynvml as nv

from watchdog.call_page import CallPage
from watchdog.nvml import UNSUPPORTED, Gpu, Trouble, trouble_of
from watchdog.places import BY_INDEX, Places, free_indices

T = TypeVar("T")

EVENTS = {
    "xid": nv.nvmlEventTypeXidCriticalError,
    "ecc_double_bit": nv.nvmlEventTypeDoubleBitEccError,
    "ecc_single_bit": nv.nvmlEventTypeSingleBitEccError,
    "gpu_unavailable": nv.nvmlEventTypeGpuUnavailableError,
    "recovery_action_changed": nv.nvmlEventTypeGpuRecoveryAction,
}
"""Signal -> event type. `xid` comes with its number."""


class Driver:
    """The GPUs that could be opened, and what became of the others.

    NVML initialises a GPU when its handle is asked for, and no other where it is named by its slot or its index. To
    find a UUID it may initialise any on its way, one that hangs included: so that way is only taken for a GPU whose
    slot is not known. Slots stay, indices shift when a GPU goes.
    """

    def __init__(self, page: CallPage, known: Places, skip: Places, only: str | None) -> None:
        """`skip`: not to be touched. `only`: one of `known`, and no other."""
        self._page = page
        self._events: Any = None
        self.gpus: list[Gpu] = []
        self.unreadable: dict[str, Trouble] = {}
        """GPUs that are listed and cannot be opened."""
        self.absent: set[str] = set()
        """Those of `known` that are certainly not there."""
        self._call("init", nv.nvmlInit)
        try:
            self.version = str(self._call("init", nv.nvmlSystemGetDriverVersion))
            self.count: int = self._call("count", nv.nvmlDeviceGetCount)
            if only is not None:
                self._open_only(only, known.get(only))
            else:
                self._open_all({gpu: slot for gpu, slot in known.items() if gpu not in skip}, skip)
        except BaseException:
            self.close()
            raise

    def _open_only(self, gpu: str, slot: str | None) -> None:
        self._open(gpu, slot)
        if not gpu.startswith(BY_INDEX):
            self.gpus = [one for one in self.gpus if one.uuid == gpu]  # another may have taken its slot
        if not self.gpus and gpu not in self.unreadable:
            self.absent = {gpu}

    def _open_all(self, wanted: Places, skip: Places) -> None:
        for gpu, slot in sorted(wanted.items()):
            if slot is not None:
                self._open(gpu, slot)
        opened = {gpu.index: gpu.slot for gpu in self.gpus}
        free = free_indices(self.count, opened, {**skip, **{gpu: wanted[gpu] for gpu in self.unreadable}})
        for index in free:
            self._open(f"{BY_INDEX}{index}", None)
        found = {gpu.uuid for gpu in self.gpus} | self.unreadable.keys()
        # One whose slot is not known can be missed only where nobody can be it.
        everyone = len(self.gpus) == self.count
        self.absent = {gpu for gpu, slot in wanted.items() if gpu not in found and (slot is not None or everyone)}

    def _open(self, gpu: str, slot: str | None) -> None:
        """Name it by its slot, its index or, where neither is known, its UUID."""
        _, by_index, index = gpu.partition(BY_INDEX)
        if slot is not None:
            find = partial(nv.nvmlDeviceGetHandleByPciBusId, slot.encode())
        elif by_index:
            find = partial(nv.nvmlDeviceGetHandleByIndex, int(index))
        else:
            find = partial(nv.nvmlDeviceGetHandleByUUID, gpu)
        try:
            found = Gpu(gpu, self._call("handle", find, gpu), self._page)
            if all(found.uuid != one.uuid for one in self.gpus):
                self.gpus.append(found)
        except nv.NVMLError as error:
            if error.value != nv.NVML_ERROR_NOT_FOUND:
                self.unreadable[gpu] = trouble_of(error)
        except Trouble as trouble:
            self.unreadable[gpu] = trouble

    def _call(self, call: str, function: Callable[[], T], gpu: str = "") -> T:
        self._page.enter(call, gpu)
        try:
            return function()
        finally:
            self._page.leave()

    def listen(self) -> dict[str, str]:
        """Register for all wanted events that the GPUs support. Returns what went wrong, by UUID."""
        self._call("event_set", self._free_events)
        self._events = events = self._call("event_set", nv.nvmlEventSetCreate)
        wrong: dict[str, str] = {}
        for gpu in self.gpus:
            try:
                supported = self._call("register", partial(nv.nvmlDeviceGetSupportedEventTypes, gpu.handle), gpu.uuid)
                wanted = sum(EVENTS.values()) & supported
                gpu.missing |= {name for name, bit in EVENTS.items() if not bit & supported}
                if wanted:
                    self._call("register", partial(nv.nvmlDeviceRegisterEvents, gpu.handle, wanted, events), gpu.uuid)
            except nv.NVMLError as error:
                if error.value in UNSUPPORTED:
                    gpu.missing |= set(EVENTS)
                else:
                    wrong[gpu.uuid] = str(error)
        return wrong

    def wait(self, timeout_ms: int) -> tuple[int, str, int] | None:
        """(address of the GPU's handle, signal, data) of the next event; None when there was none in time."""
        try:
            data = self._call("wait", lambda: nv.nvmlEventSetWait_v2(self._events, timeout_ms))
        except nv.NVMLError as error:
            if error.value == nv.NVML_ERROR_TIMEOUT:
                return None
            raise
        signal = next((name for name, bit in EVENTS.items() if data.eventType & bit), f"event:{data.eventType:#x}")
        return nv.cast(data.device, nv.c_void_p).value or 0, signal, data.eventData

    def close(self) -> None:
        """Let go of everything. What cannot be released ends with the process."""
        for release in (self._free_events, nv.nvmlShutdown):
            try:
                self._call("shutdown", release)
            except nv.NVMLError:
                pass

    def _free_events(self) -> None:
        """NVML keeps a set, and what it registered for, until it is freed."""
        events, self._events = self._events, None
        if events is not None:
            nv.nvmlEventSetFree(events)
