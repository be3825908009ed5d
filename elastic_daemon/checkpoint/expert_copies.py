"""Copies of experts in files: they outlive the rank that wrote them, and only a whole one of the right kind is used.

One file for each (layer, expert), with the weights in kernel layout:

    magic 8 | version u32 | length of the identity u32 | identity, JSON | two digests, 16 or 32 each | weights

The identity is what a reader expects to find: model, layer, expert, kind of digest, and name, type and shape of each
tensor. It is compared as bytes, so a file of another model, device or vLLM is told before its weights are looked at. It
ends with as many blanks as align the weights. Integers are little-endian; tensors lie one after the other, those with
the largest elements first.

How fast this is counts in a recovery. So weights are read piece by piece, and each piece is looked at while the
processor has it in its cache. The digest is to find damage, not forgery: whoever can write weights here can write their
digest, too. XXH3 finds damage as surely as BLAKE3, in a seventh of the time. The first digest is that of the weights.
The second is that of their sums (`expert_sums.py`), by which a GPU checks what it has got.

Sums of an expert's bytes, which a GPU computes in microseconds where a processor takes a millisecond for a digest.

The bytes of each tensor are a table of 64-bit words, and each of its rows and columns has a sum. Damage changes one of
them unless it cancels out in each row and in each column that it touches; so do pages that have changed places.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.model_size.safetensors_io import Extent
from elastic_daemon.process.resources import file_system_capacity, require_memory
from elastic_daemon.process.runtime_dir import expert_copy_name

WORD_BYTES = 8
ROW_BYTES = 4096


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of a tensor, [nbytes]; a view where its elements lie together."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def compute_checksums(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """On the device of `tensors`, and the same on each: integers wrap around in any order."""
    found: list[torch.Tensor] = []
    for content in map(as_bytes, tensors):
        if (lacking := -len(content) % ROW_BYTES) or content.storage_offset() % WORD_BYTES:
            content = torch.cat([content, content.new_zeros(lacking)])  # noqa: PLW2901
        table = content.view(torch.int64).view(-1, ROW_BYTES // WORD_BYTES)
        found += table.sum(0), table.sum(1)
    return torch.cat(found)


try:
    from xxhash import xxh3_128 as _digest
except ModuleNotFoundError:  # a site may allow no such digests: vLLM, too, does without, and brings the other one
    from blake3 import blake3 as _digest


MAGIC = b"ELEXPERT"
VERSION = 4
new_hasher: Callable[[], Any] = _digest
"""Makes an object with `update` and `digest`, as those of hashlib. Its name is in each file."""
DIGEST_BYTES = len(new_hasher().digest())
CHUNK_BYTES = 2 << 20
"""Few enough for the cache of a core, and so many that other threads can run Python meanwhile."""
ALIGNMENT = 64
"""Of the weights in a file, and so in memory."""

DIGEST_MISMATCH = "its digest is not that of its weights"

_HEADER = struct.Struct("<8sII")

Weights = Mapping[str, torch.Tensor]
"""The weights of one expert by parameter name."""


class HostCopies:
    """The copies in `directory`, which all ranks of a daemon share.

    `model`: says whose experts they are. `writer`: tells apart who writes at the same time.
    """

    def __init__(self, directory: Path, model: str, writer: str) -> None:
        self._directory = directory
        self._model = model
        self._temp_path = directory / f".{writer}.tmp"

    def path(self, layer: int, expert: int) -> Path:
        return self._directory / expert_copy_name(layer, expert)

    def write(self, layer: int, expert: int, weights: Weights) -> int:
        """Replace the copy of an expert by `weights`, in host memory. Returns their bytes.

        Raises OSError, with ENOSPC also where it would leave too little free.
        """
        parts = [memoryview(as_bytes(weights[name]).numpy()) for name in _storage_order(weights)]
        self._require_space(sum(part.nbytes for part in parts))
        digest = new_hasher()
        for part in parts:
            digest.update(part)
        with contextlib.suppress(FileNotFoundError):
            self._temp_path.unlink()
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        head = (
            self._make_header(layer, expert, weights) + digest.digest() + hash_checksums([expert_checksums(weights)])[0]
        )
        try:
            with open(os.open(self._temp_path, flags, 0o600), "wb") as file:
                file.writelines([head, *parts])
            self._temp_path.replace(self.path(layer, expert))
        except OSError:
            self._temp_path.unlink(missing_ok=True)  # it may have the last room, which a lost rank needs to come back
            raise
        return sum(part.nbytes for part in parts)

    def read(
        self, layer: int, expert: int, template: Weights, out: torch.Tensor | None = None
    ) -> dict[str, torch.Tensor]:
        """The copy of an expert, in host memory, of the names, types and shapes of `like`.

        `into`: bytes that it is read into, at least as many; None: into new ones. Raises HostCopyUnusable.
        """
        found = new_hasher()
        with self._open(layer, expert, template) as (file, extent, digests):
            content = torch.empty(extent.size, dtype=torch.uint8) if out is None else out[: extent.size]
            whole = memoryview(content.numpy())
            for first in range(0, extent.size, CHUNK_BYTES):
                _read_exactly(piece := whole[first : first + CHUNK_BYTES], file)
                found.update(piece)
        if found.digest() != digests[:DIGEST_BYTES]:
            raise HostCopyUnusable(DIGEST_MISMATCH)
        return unpack_weights(content, template)

    def locate(self, layer: int, expert: int, template: Weights) -> tuple[Extent, bytes]:
        """Where the weights lie, and what `hash_checksums` gives if they are whole. Raises HostCopyUnusable."""
        with self._open(layer, expert, template) as (_, extent, digests):
            return extent, digests[DIGEST_BYTES:]

    @contextlib.contextmanager
    def _open(self, layer: int, expert: int, template: Weights) -> Iterator[tuple[io.FileIO, Extent, bytes]]:
        """The file, read up to its weights; where these are; and both digests."""
        prefix, path = self._make_header(layer, expert, template), self.path(layer, expert)
        size = sum(weights.nbytes for weights in template.values())
        try:
            with path.open("rb", buffering=0) as file:
                head = file.read(len(prefix) + 2 * DIGEST_BYTES)
                if not head.startswith(prefix):
                    raise HostCopyUnusable("it is of another model, expert or format, or cut off")
                if os.fstat(file.fileno()).st_size != len(head) + size:
                    raise HostCopyUnusable("it has another length than its weights")
                yield file, Extent(str(path), len(head), size), head[len(prefix) :]
        except OSError as error:
            raise HostCopyUnusable(error.strerror or str(error)) from error

    def _require_space(self, size: int) -> None:
        require_memory(size)
        file_system_capacity(self._directory).require(size, "file system of the runtime directory")

    def _make_header(self, layer: int, expert: int, weights: Weights) -> bytes:
        tensors = [[name, str(weights[name].dtype), list(weights[name].shape)] for name in _storage_order(weights)]
        which = {"model": self._model, "layer": layer, "expert": expert, "digest": new_hasher.__name__}
        identity = json.dumps({**which, "tensors": tensors}).encode()
        identity += b" " * (-(_HEADER.size + len(identity) + 2 * DIGEST_BYTES) % ALIGNMENT)
        return _HEADER.pack(MAGIC, VERSION, len(identity)) + identity


def expert_checksums(weights: Weights) -> torch.Tensor:
    """On their device, which is not waited for."""
    return compute_checksums(weights[name] for name in _storage_order(weights))


def hash_checksums(checksums: Sequence[torch.Tensor]) -> list[bytes]:
    """Their device is waited for once."""
    if not checksums:
        return []
    digests = [new_hasher() for _ in checksums]
    for digest, own in zip(digests, torch.cat([*checksums]).cpu().split([len(one) for one in checksums]), strict=True):
        digest.update(own.numpy().tobytes())
    return [digest.digest() for digest in digests]


def _read_exactly(buffer: memoryview, file: io.FileIO) -> None:
    filled = 0
    while filled < len(buffer):
        if not (read := file.readinto(buffer[filled:])):
            raise HostCopyUnusable("it has become shorter")
        filled += read


def _storage_order(weights: Weights) -> list[str]:
    """Large elements first, so that each tensor is aligned."""
    return sorted(weights, key=lambda name: (-weights[name].element_size(), name))


def unpack_weights(content: torch.Tensor, template: Weights) -> dict[str, torch.Tensor]:
    """`content`: the bytes of a copy's weights, on any device."""
    sizes = {name: template[name].nbytes for name in _storage_order(template)}
    parts = content.split(list(sizes.values()))
    return {
        name: part.view(template[name].dtype).view(template[name].shape)
        for name, part in zip(sizes, parts, strict=True)
    }
