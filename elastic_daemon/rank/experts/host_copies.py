"""Writes host copies of a rank's experts while it serves.

The main thread clones slots on the device between two steps, because a move could overwrite them at any other time. It
never waits for the device, which would stall its peers too, for seconds in total. A writer thread waits instead, hashes
and writes the files, and then wakes the main thread, even an idle one, for the next batch.
"""

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import structlog
import torch

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed
from elastic_daemon.node.expert_copies.files import HostCopies, Weights
from elastic_daemon.rank.experts.respread import gb_per_s
from elastic_daemon.rank.experts.slots import ExpertSlots
from elastic_daemon.vllm_compat.devices import is_accelerator
from elastic_daemon.wire.rank_messages import FromRank

log = structlog.get_logger(__name__)

STAGED_BYTES = 16 << 20  # cloned between two steps, at least one expert; a serving GPU usually has this much free

SlotRequest = tuple[int, int, int]  # (layer, slot, expert)


@cache
def _get_copy_stream(device: torch.device) -> torch.cuda.Stream:
    # torch reuses 32 streams per priority. One of default priority might be capturing a CUDA graph in the main thread,
    # and a copy on it would fail both the capture and the writer.
    return torch.cuda.Stream(device, priority=-1)


@dataclass(frozen=True)
class _StagedBatch:
    """Cloned slots that wait for the writer thread."""

    epoch: int
    slots: tuple[tuple[SlotRequest, Weights, torch.Tensor | None], ...]  # each with its reference, if there is one
    expert_map: torch.Tensor  # at the time of cloning
    copied_event: torch.cuda.Event | None  # None on CPU, where cloning is synchronous
    started_at: float
    remaining: deque[SlotRequest]  # the rest of this batch's request, which a newer one may have replaced

    def fetch_to_host(self) -> Iterator[tuple[SlotRequest, Weights, torch.Tensor | None]]:
        """Yield `slots` on the CPU, skipping experts that had already left their slot."""
        with self._stream():
            expert_map = self.expert_map.cpu()
            for (layer, slot, expert), weights, reference in self.slots:
                if int(expert_map[layer, slot]) == expert:
                    on_host = {name: part.cpu() for name, part in weights.items()}
                    yield (layer, slot, expert), on_host, None if reference is None else reference.cpu()
                else:
                    log.info("expert_not_stored", layer=layer, expert=expert, because="the expert has left its slot")

    def _stream(self) -> AbstractContextManager[Any]:
        """Switch to a separate stream, so that copies do not wait for steps."""
        if self.copied_event is None:
            return nullcontext()
        stream = _get_copy_stream(self.expert_map.device)
        stream.wait_event(self.copied_event)
        return torch.cuda.stream(stream)


class HostCopyWriter:
    """Stages and writes host copies. Its public methods belong to the main thread.

    `get_expert_map` returns a copy of the local expert map on the device. The writer thread calls `send`, which reports
    to the supervisor, and `wake`, which makes the main thread call `stage`.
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
        self._pending: deque[SlotRequest] = deque()
        self._epoch = 0
        self._is_failing = False  # limits error logs, because the controller keeps retrying
        self._staged: queue.SimpleQueue[_StagedBatch] = queue.SimpleQueue()
        self._is_writing = threading.Event()
        self._mismatches: deque[tuple[int, int]] = deque()  # (layer, slot) of clones that the writer has refused
        # Start now: the first request follows a loss, and failing to start a thread then would kill a survivor.
        threading.Thread(target=self._run_writer, name="host-copies", daemon=True).start()

    def submit(self, epoch: int, experts: Iterable[SlotRequest]) -> None:
        """Queue slots to store. Each request lists all missing copies, so it replaces the previous one."""
        self._epoch = epoch
        self._pending = deque(experts)

    def cancel(self) -> None:
        """Drop the queue at the end of an epoch. The controller requests the missing copies again."""
        self._pending.clear()
        self._is_failing = False

    def stage(self) -> None:
        """Clone the next batch, unless the previous one is still being written.

        Raises WeightsChanged if an earlier clone did not match its reference, and its slot is damaged.
        """
        if self._mismatches and self._slots.checker is not None:
            self._slots.checker.require_intact([self._mismatches.popleft() for _ in range(len(self._mismatches))])
        if not self._pending or self._is_writing.is_set():
            return
        remaining = len(self._pending)
        try:
            staged = self._clone_next_batch()
        except (MemoryError, RuntimeError) as error:
            # A host copy is not worth losing the rank. If the device is broken, the next step fails.
            self._pending.clear()
            return self._log_failure(error, 0, remaining)
        self._is_writing.set()
        self._staged.put(staged)

    def _clone_next_batch(self) -> _StagedBatch:
        started, expert_map = time.monotonic(), self._get_expert_map()
        staged: list[tuple[SlotRequest, Weights, torch.Tensor | None]] = []
        size, checker = 0, self._slots.checker
        while self._pending and size < STAGED_BYTES:
            layer, slot, expert = self._pending.popleft()
            weights = self._slots.clone_slot(layer, slot)
            reference = None if checker is None else checker.experts[layer].values[slot].clone()
            staged.append(((layer, slot, expert), weights, reference))
            size += sum(tensor.nbytes for tensor in weights.values())
        device = expert_map.device
        copied = torch.cuda.current_stream(device).record_event() if is_accelerator(device) else None
        return _StagedBatch(self._epoch, tuple(staged), expert_map, copied, started, self._pending)

    def _run_writer(self) -> None:
        with suppress(ControlClosed):  # the control thread makes the process exit
            while True:
                self._store(self._staged.get())
                self._is_writing.clear()
                self._wake()

    def _store(self, staged: _StagedBatch) -> None:
        stored: list[tuple[int, int]] = []
        size = 0
        try:
            for (layer, slot, expert), weights, reference in staged.fetch_to_host():
                if self._matches(layer, weights, reference):
                    size += self._copies.write(layer, expert, weights)
                    stored.append((layer, expert))
                else:  # the file's digest would certify the damage
                    log.warning("expert_not_stored", layer=layer, expert=expert, because="its weights have changed")
                    self._mismatches.append((layer, slot))
        except Exception as error:  # usually out of space or memory; the thread must survive for the next request
            self._log_failure(error, len(stored), len(staged.slots) - len(stored) + len(staged.remaining))
            staged.remaining.clear()  # safe: the main thread takes nothing from it during a write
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

    def _matches(self, layer: int, weights: Weights, reference: torch.Tensor | None) -> bool:
        checker = self._slots.checker
        return checker is None or reference is None or torch.equal(checker.experts[layer].compute(weights), reference)

    def _log_failure(self, error: Exception, stored: int, remaining: int) -> None:
        emit = log.debug if self._is_failing else log.error
        emit("host_copies_failed", stored=stored, left=remaining, error=str(error))
        self._is_failing = True
