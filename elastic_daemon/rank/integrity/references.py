"""Reference checksums of tensors, which are split into pieces that take little time and scratch memory to read."""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import torch

from elastic_daemon.checkpoint.checksums import WORD_BYTES, as_words, checksum, checksum_words, get_row_bytes
from elastic_daemon.node.expert_copies.files import Weights, as_bytes
from elastic_daemon.vllm_compat.onednn import PackedMatrix

CPU_PIECE_BYTES = 2 << 20
GPU_PIECE_BYTES = 128 << 20  # takes a GPU longer to read than the host needs to launch the kernels
COPIED_PIECE_BYTES = 1 << 20  # for tensors that torch copies to sum them: strided, or with rows of narrow words
MAX_PIECE_ROWS = 1 << 17  # each takes 8 bytes of scratch memory
PACKED_ROWS_PER_READ = 16  # a layer multiplies about this many rows while a checksum would read its weights once
MIN_PACKED_ROWS = 32  # with fewer, the layer would mostly wait for memory


@dataclass(frozen=True)
class Piece:
    """The same part of one tensor in consecutive slots."""

    name: str
    slots: range
    content: torch.Tensor  # a view of the weights, [slots, ...]
    words: torch.Tensor | None  # the same, unless the weights must be copied to be read as words
    reference: torch.Tensor  # a view, with one value per slot

    @property
    def nbytes(self) -> int:
        return int(self.content.nbytes)

    def compute(self) -> torch.Tensor:
        return checksum_words(as_words(self.content) if self.words is None else self.words)


class PackedPiece:
    """Consecutive rows of a matrix that only its layer can read. Unless it is `known`, the reference is taken now."""

    slots = range(1)

    def __init__(self, name: str, matrix: PackedMatrix, start: int, count: int, known: dict[str, torch.Tensor]) -> None:
        self.name, self._matrix, self._start, self._count = name, matrix, start, count
        self.nbytes = count * _estimate_row_cost(matrix)  # of a tensor that takes as long to check
        key = f"{name} {matrix.rows}x{matrix.columns} {start} {count}"
        self.is_proven = key in known  # by the self-test of an earlier rank
        if not self.is_proven:
            known[key] = self.compute()
        self.reference = known[key]

    def compute(self) -> torch.Tensor:
        return checksum(self._matrix.read(self._start, self._count))


def split_packed(name: str, matrix: PackedMatrix, known: dict[str, torch.Tensor]) -> Iterator[PackedPiece]:
    """Yield pieces of equal size, the last of which may overlap, because oneDNN compiles a kernel for each size."""
    count = min(matrix.rows, max(MIN_PACKED_ROWS, CPU_PIECE_BYTES // _estimate_row_cost(matrix)))
    for start in range(0, matrix.rows, count):
        yield PackedPiece(name, matrix, min(start, matrix.rows - count), count, known)


def _estimate_row_cost(matrix: PackedMatrix) -> int:
    """Return the bytes that a checksum reads in the time that one row takes, which multiplies the whole matrix."""
    return math.ceil(matrix.rows * matrix.columns * matrix.dtype.itemsize / PACKED_ROWS_PER_READ)


class _SplitTensor:
    """A tensor, [slots, ...], whose slots are divided into parts with one checksum each."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._order = sorted(range(tensor.dim() - 1), key=lambda dim: -tensor.stride(dim + 1))
        self.content = tensor.detach().permute(0, *(dim + 1 for dim in self._order))  # undoes a transposition
        row_bytes, is_contiguous = get_row_bytes(self.content), self.content.is_contiguous()
        if is_contiguous:
            flat = self.content.as_strided((tensor.numel(),), (1,))
            self.content = flat.view(torch.uint8).view(len(tensor), -1, row_bytes)
        elif tensor.dim() == 1:
            self.content = self.content[:, None]
        limit = CPU_PIECE_BYTES if tensor.is_cpu else GPU_PIECE_BYTES
        if row_bytes % WORD_BYTES or not is_contiguous:
            limit = min(limit, COPIED_PIECE_BYTES)
        limit = min(limit, MAX_PIECE_ROWS * row_bytes)
        self.part_length = max(1, limit // self.content[0, 0].nbytes)
        self.slots_per_piece = max(1, limit // self.content[0].nbytes)

    def compute(self, weights: torch.Tensor) -> list[torch.Tensor]:
        """Return the checksums of the parts of one slot's weights: shaped like a slot, or its bytes in memory."""
        if weights.dim() == len(self._order):
            weights = weights.permute(self._order)
        shaped = as_bytes(weights).view(self.content.dtype).view(self.content.shape[1:])
        return [checksum(part) for part in shaped.split(self.part_length)]


class SlotReferences:
    """The references of tensors that have one row per slot, taken from their present content.

    `values` has one row per slot too, so it can be moved like another of the tensors. It is only ever read and written
    on the device, in stream order with the weights, so a queued comparison never sees one changed without the other.
    """

    pieces: list[Piece]

    @torch.inference_mode(False)  # otherwise `values` could only be modified in inference mode
    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self._tensors = {name: _SplitTensor(tensor) for name, tensor in tensors.items()}
        parts = [
            (name, part, split.slots_per_piece)
            for name, split in self._tensors.items()
            for part in split.content.split(split.part_length, dim=1)
        ]
        first = parts[0][1]
        self.values = torch.zeros(len(first), len(parts), dtype=torch.int64, device=first.device)
        self._take_references(parts)

    def _take_references(self, parts: list[tuple[str, torch.Tensor, int]]) -> None:
        self.pieces = [
            piece
            for references, (name, part, step) in zip(self.values.unbind(1), parts, strict=True)
            for piece in _make_pieces(name, part, references, step)
        ]
        for piece in self.pieces:
            piece.reference.copy_(piece.compute())

    @property
    def slot_bytes(self) -> list[torch.Tensor]:
        """Views of all tensors and, last, of the references, as [slots, bytes]. The tensors must be contiguous."""
        return [*(split.content.flatten(1) for split in self._tensors.values()), self.values.view(torch.uint8)]

    def compute(self, weights: Weights) -> torch.Tensor:
        """Return the row of `values` for a slot that holds `weights`, on their device."""
        return self._compute(weights[name] for name in self._tensors)

    def compute_slot(self, slot: int) -> torch.Tensor:
        """Return the row of `values` for the present content of a slot."""
        splits = self._tensors.values()
        return torch.cat([checksum(part) for s in splits for part in s.content[slot].split(s.part_length)])

    def differs(self, parts: list[torch.Tensor]) -> torch.Tensor:
        """Return whether one row of each of `slot_bytes`, or a copy, contradicts its own reference. One element.

        A blank reference, which comes from a rank without checks, contradicts nothing.
        """
        *weights, reference = parts
        return (self._compute(weights).view(torch.uint8) != reference).any() & ~is_blank(reference)

    def take_reference(self, parts: list[torch.Tensor]) -> None:
        """Set the reference in one row of each of `slot_bytes` from its weights."""
        *weights, reference = parts
        reference.copy_(self._compute(weights).view(torch.uint8))

    def _compute(self, weights: Iterable[torch.Tensor]) -> torch.Tensor:
        pairs = zip(self._tensors.values(), weights, strict=True)
        return torch.cat([value for split, tensor in pairs for value in split.compute(tensor)])


class BlankReferences(SlotReferences):
    """Takes the place of references in transfers with ranks that have them, and computes no checksum."""

    def _take_references(self, parts: list[tuple[str, torch.Tensor, int]]) -> None:
        self.pieces = []

    @property
    def slot_bytes(self) -> list[torch.Tensor]:
        self.values.zero_()  # a reference that came with an expert does not follow later loads into its slot
        return super().slot_bytes

    def differs(self, parts: list[torch.Tensor]) -> torch.Tensor:
        return self.values.new_zeros((), dtype=torch.bool)


def is_blank(reference: torch.Tensor) -> torch.Tensor:
    return (reference == 0).all()


def _make_pieces(name: str, part: torch.Tensor, references: torch.Tensor, step: int) -> Iterator[Piece]:
    for first in range(0, len(part), step):
        content = part[first : first + step]
        words = as_words(content)
        is_view = words.data_ptr() == content.data_ptr()
        slots = range(first, first + len(content))
        yield Piece(name, slots, content, words if is_view else None, references[first : first + step])
