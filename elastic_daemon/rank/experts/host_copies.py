"""A rank copies experts from its slots to host memory while it serves.

The main thread has the device copy slots between two steps, since a move could overwrite them at any other time. It
never waits for the device: its peers would wait with it, for seconds in all. A thread of its own does, computes digests
and writes files, and wakes the main thread for the next ones, which it also does while the rank is idle.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from typing import Any

import structlog
import torch

from elastic_daemon.checkpoint.expert_copies import HostCopies, Weights
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed
from elastic_daemon.rank.experts.respread import gb_per_s
from elastic_daemon.rank.experts.slots import ExpertSlots
from elastic_daemon.wire.rank_messages import FromRank

log = structlog.get_logger(__name__)

STAGED_BYTES = 16 << 20
"""Copied between two steps, and one expert at least. The device mostly has room for that while it serves."""


@cache
def _get_copy_stream(device: torch.device) -> torch.cuda.Stream:
    """torch hands out the same 32 streams of a priority again and again. One of the usual priority may be the one on
    which the main thread captures a step just now, and a copy there would end both the capture and this thread."""
    return torch.cuda.Stream(device, priority=-1)


@dataclass(frozen=True)
class _StagedBatch:
    """Slots on their way to files: (layer, slot, expert) as they were ordered, and weights on the device.

    `column`: what the slots held when they were copied. `copied`: when it has happened; None on CPU, where it has.
    `rest`: what is left of their order, which a newer one may have replaced by the time they are written.
    """

    epoch: int
    slots: tuple[tuple[tuple[int, int, int], Weights], ...]
    expert_map: torch.Tensor
    copied_event: torch.cuda.Event | None
    started_at: float
    remaining: deque[tuple[int, int, int]]

    def fetch_to_host(self) -> Iterator[tuple[tuple[int, int], Weights]]:
        """What is in host memory then: (layer, expert) and weights. Not those that had moved away."""
        with self._stream():
            column = self.expert_map.cpu()
            for (layer, slot, expert), weights in self.slots:
                if int(column[layer, slot]) == expert:
                    yield (layer, expert), {name: part.cpu() for name, part in weights.items()}
                else:
                    log.info("expert_not_stored", layer=layer, expert=expert, because="it has moved away")

    def _stream(self) -> AbstractContextManager[Any]:
        """Beside that of the steps, or this thread would wait for them."""
        if self.copied_event is None:
            return nullcontext()
        stream = _get_copy_stream(self.expert_map.device)
        stream.wait_event(self.copied_event)
        return torch.cuda.stream(stream)


class HostCopyWriter:
    """Belongs to the main thread, except for `_run_writer` and what it calls.

    `column`: what this rank holds, [layers, S], in a copy on its device; `send`: to the supervisor; `wake`: has `stage`
    called in the main thread. The last two are called from the writing thread.
    """

    def __init__(
        self,
        identity: p.Identity,
        slots: ExpertSlots,
        copies: HostCopies,
        get_expert_map: Callable[[], torch.Tensor],
        send: Callable[[FromRank], None],
        wake: Callable[[], None],
    ) -> None:
        self._identity = identity
        self._slots = slots
        self._copies = copies
        self._get_expert_map = get_expert_map
        self._send = send
        self._wake = wake
        self._pending: deque[tuple[int, int, int]] = deque()
        self._epoch = 0
        self._is_failing = False  # and the log has said so: the controller asks again and again
        self._staged: queue.SimpleQueue[_StagedBatch] = queue.SimpleQueue()
        self._is_writing = threading.Event()
        # Now: the first order comes after a loss, and a survivor that got no thread then would end.
        threading.Thread(target=self._run_writer, name="host-copies", daemon=True).start()

    def submit(self, epoch: int, experts: Iterable[tuple[int, int, int]]) -> None:
        """Store these, (layer, slot, expert), in this epoch. An order has all that lack a copy, so that it takes the
        place of the one before."""
        self._epoch = epoch
        self._pending = deque(experts)

    def cancel(self) -> None:
        """The epoch has ended: whatever has not been read from its slot will be asked for again."""
        self._pending.clear()
        self._is_failing = False

    def stage(self) -> None:
        """Have the next experts copied from their slots, unless the last ones are still being written."""
        if not self._pending or self._is_writing.is_set():
            return
        left = len(self._pending)
        try:
            staged = self._clone_next_batch()
        except (MemoryError, RuntimeError) as error:
            # A copy is not worth a rank. If the device is broken, the next step says so.
            self._pending.clear()
            return self._log_failure(error, 0, left)
        self._is_writing.set()
        self._staged.put(staged)

    def _clone_next_batch(self) -> _StagedBatch:
        began, column = time.monotonic(), self._get_expert_map()
        staged: list[tuple[tuple[int, int, int], Weights]] = []
        size = 0
        while self._pending and size < STAGED_BYTES:
            layer, slot, expert = self._pending.popleft()
            weights = self._slots.clone_slot(layer, slot)
            staged.append(((layer, slot, expert), weights))
            size += sum(tensor.nbytes for tensor in weights.values())
        copied = torch.cuda.current_stream(column.device).record_event() if column.is_cuda else None
        return _StagedBatch(self._epoch, tuple(staged), column, copied, began, self._pending)

    def _run_writer(self) -> None:
        try:
            while True:
                self._store(self._staged.get())
                self._is_writing.clear()
                self._wake()
        except ControlClosed:
            pass  # the control thread ends the process

    def _store(self, staged: _StagedBatch) -> None:
        stored: list[tuple[int, int]] = []
        size = 0
        try:
            for content, weights in staged.fetch_to_host():
                size += self._copies.write(*content, weights)
                stored.append(content)
        except Exception as error:
            # Mostly no space, or no memory. The next order tries again, and needs this thread for it.
            self._log_failure(error, len(stored), len(staged.slots) - len(stored) + len(staged.remaining))
            staged.remaining.clear()  # the main thread takes nothing from it while this one writes
        else:
            self._is_failing = False
        seconds = time.monotonic() - staged.started_at
        log.debug(
            "host_copies_stored",
            epoch=staged.epoch,
            experts=len(stored),
            bytes=size,
            seconds=round(seconds, 4),
            gb_per_s=gb_per_s(size, seconds),
        )
        if stored:
            self._send(p.RankStored(*self._identity, staged.epoch, tuple(stored), seconds, size))

    def _log_failure(self, error: Exception, stored: int, remaining: int) -> None:
        say = log.debug if self._is_failing else log.error
        say("host_copies_failed", stored=stored, left=remaining, error=str(error))
        self._is_failing = True
