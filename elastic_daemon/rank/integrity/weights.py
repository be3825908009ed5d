"""Compares the weights of a process with their reference checksums, a few pieces at a time."""

import contextlib
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import NamedTuple

import torch

from elastic_daemon.errors import WeightsChanged
from elastic_daemon.node.expert_copies.files import Weights
from elastic_daemon.rank.integrity.pending_copy import PendingCopy
from elastic_daemon.rank.integrity.references import (
    BlankReferences,
    PackedPiece,
    Piece,
    SlotReferences,
    is_blank,
    split_packed,
)
from elastic_daemon.vllm_compat.onednn import PackedMatrix


class ScanProgress(NamedTuple):
    mismatch: bool
    pass_finished: bool


@dataclass(frozen=True)
class Damage:
    tensors: tuple[str, ...]
    slots: tuple[tuple[int, int], ...]  # (layer, slot of this process)
    dense: bool  # something outside the expert slots is damaged
    last_good_at: float  # monotonic time at which all of it was last seen intact


@dataclass
class _Entry:
    piece: Piece | PackedPiece
    layer: int | None  # None outside the expert slots
    last_good_at: float


class _QueuedComparison(NamedTuple):
    entries: Sequence[_Entry]
    queued_at: float
    differs: PendingCopy


class WeightChecker:
    """Keeps the references of one process. Not thread-safe.

    `experts` has the tensors of each MoE layer whose slots can be reloaded, by parameter name, and `layer_names` the
    names of these layers. Everything else is added later, and counts as dense.
    """

    def __init__(self, experts: Sequence[Weights] = (), layer_names: Sequence[str] = ()) -> None:
        self.experts = [SlotReferences(weights) for weights in experts]
        self._layer_names = layer_names
        self._entries: list[_Entry] = []
        self._queued: deque[_QueuedComparison] = deque()
        self._position = 0  # of the next entry to queue
        self.total_bytes = 0  # like all sizes here, a measure of time: packed weights count several times
        for layer, references in enumerate(self.experts):
            self.add(references, layer)

    def add(self, references: SlotReferences, layer: int | None = None) -> None:
        self._add_pieces(references.pieces, layer)

    def _add_pieces(self, pieces: Sequence[Piece | PackedPiece], layer: int | None = None) -> None:
        now = time.monotonic()
        self._entries += [_Entry(piece, layer, now) for piece in pieces]
        self.total_bytes += sum(piece.nbytes for piece in pieces)

    def add_dense(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Take the references of tensors that never change."""
        for name, tensor in tensors.items():
            if tensor.numel():
                self.add(SlotReferences({name: tensor.detach()[None]}))

    def add_packed(self, name: str, matrix: PackedMatrix, known: dict[str, torch.Tensor]) -> None:
        """Take the references of weights that only their layer can read. Add some tensor first, for `first_piece`."""
        self._add_pieces(list(split_packed(name, matrix, known)))

    @property
    def first_piece(self) -> Piece:
        """The piece with which a pass begins: of the first expert slots, if there are any."""
        piece = self._entries[0].piece
        assert isinstance(piece, Piece)
        return piece

    @contextlib.contextmanager
    def proving(self) -> Iterator[None]:
        """Leave out the pieces that an earlier rank's self-test has proven. Rolling checks still read them."""
        entries = self._entries
        self._entries = [one for one in entries if not (isinstance(one.piece, PackedPiece) and one.piece.is_proven)]
        try:
            yield
        finally:
            self._entries = entries
            self.restart_pass()

    def start_next(self, max_bytes: int) -> int:
        """Queue the next pieces of the pass, at least one, and return their size; 0 if all are queued. Never waits."""
        end, size = self._position, 0
        while end < len(self._entries):
            piece_bytes = self._entries[end].piece.nbytes
            if size and size + piece_bytes > max_bytes:
                break
            end, size = end + 1, size + piece_bytes
        if entries := self._entries[self._position : end]:
            self._queued.append(_QueuedComparison(entries, time.monotonic(), PendingCopy(_compare(entries).any())))
        self._position = end
        return size

    def poll(self) -> ScanProgress:
        """Collect the results that the device has finished. After the last one of a pass, the next pass begins."""
        mismatch = False
        while self._queued and (differs := self._queued[0].differs.poll()) is not None:
            entries, queued_at, _ = self._queued.popleft()
            if differs:
                mismatch = True
            else:
                for entry in entries:
                    entry.last_good_at = queued_at
        finished = not self._queued and self._position == len(self._entries)
        if finished:
            self.restart_pass()
        return ScanProgress(mismatch, finished)

    def restart_pass(self) -> None:
        """Drop the outstanding results, and begin a new pass."""
        self._queued.clear()
        self._position = 0

    def find_damage(self, slots: Iterable[tuple[int, int]] | None = None) -> Damage | None:
        """Read everything, or only these (layer, slot) pairs, and wait for the result."""
        wanted = None if slots is None else set(slots)
        entries = [
            entry
            for entry in self._entries
            if wanted is None or any((entry.layer, slot) in wanted for slot in entry.piece.slots)
        ]
        if not entries:
            return None
        units = ((entry, slot) for entry in entries for slot in entry.piece.slots)
        damaged = [
            (entry, slot)
            for (entry, slot), differs in zip(units, _compare(entries).tolist(), strict=True)
            if differs and (wanted is None or (entry.layer, slot) in wanted)
        ]
        if not damaged:
            return None
        return Damage(
            tensors=tuple(dict.fromkeys(self._get_name(entry) for entry, _ in damaged)),
            slots=tuple(sorted({(entry.layer, slot) for entry, slot in damaged if entry.layer is not None})),
            dense=any(entry.layer is None for entry, _ in damaged),
            last_good_at=min(entry.last_good_at for entry, _ in damaged),
        )

    def require_intact(self, slots: Iterable[tuple[int, int]]) -> None:
        """Raise WeightsChanged if one of these (layer, slot) pairs is damaged. Waits for the device."""
        if not (slots := list(slots)):
            return
        actual = torch.cat([self.experts[layer].compute_slot(slot) for layer, slot in slots])
        if not torch.equal(actual, torch.cat([self.experts[layer].values[slot] for layer, slot in slots])):
            raise WeightsChanged("the weights of an expert do not match their checksum")

    def renew(self, layer: int, slot: int, weights: Weights) -> None:
        """Take a slot's reference from the weights that are copied into it. Faulty memory would falsify the slot's."""
        references = self.experts[layer]
        references.values[slot].copy_(references.compute(weights))
        self.restart_pass()  # an outstanding mismatch may be that of the old content

    def complete_references(self, arrived: Sequence[tuple[int, list[torch.Tensor]]]) -> None:
        """Take the references of the (layer, row of `slot_bytes`) that have come without one. Waits for the device."""
        blank = torch.stack([is_blank(parts[-1]) for _, parts in arrived]).tolist()
        for layer, parts in compress(arrived, blank):
            self.experts[layer].take_reference(parts)

    def _get_name(self, entry: _Entry) -> str:
        return entry.piece.name if entry.layer is None else f"{self._layer_names[entry.layer]}.{entry.piece.name}"


class UncheckedWeights(WeightChecker):
    """Lets a process without checks exchange experts with processes that have them."""

    def __init__(self, experts: Sequence[Weights]) -> None:
        super().__init__()
        self.experts = [BlankReferences(weights) for weights in experts]

    def require_intact(self, slots: Iterable[tuple[int, int]]) -> None:
        pass

    def complete_references(self, arrived: Sequence[tuple[int, list[torch.Tensor]]]) -> None:
        pass


def _compare(entries: Sequence[_Entry]) -> torch.Tensor:
    """Return for each slot of each piece whether it differs from its reference, on the device."""
    actual = torch.cat([entry.piece.compute() for entry in entries])
    return actual != torch.cat([entry.piece.reference for entry in entries])
