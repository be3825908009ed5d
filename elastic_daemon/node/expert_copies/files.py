"""Host copies: files that hold one expert each, in kernel layout, and outlive the rank that wrote them.

    magic 8 | version u32 | identity length u32 | identity, JSON | two digests, 16 or 32 bytes each | weights

The identity names the model, layer, expert and digest algorithm, and each tensor's name, dtype and shape. Readers
compare it as bytes, which rejects a file from another model, device or vLLM version before any weights are read. It is
padded with spaces to align the weights. Integers are little-endian. Tensors are contiguous, widest dtype first.

The digests detect corruption, not tampering: a process that can write the weights can write their digest too. XXH3 does
that as reliably as BLAKE3 in a seventh of the time. The first digest covers the weights and is checked on CPU. The
second covers their checksums, which a GPU computes in microseconds, where a CPU needs a millisecond for a digest.
"""

import contextlib
import io
import json
import os
import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import torch
from xxhash import xxh3_128

from elastic_daemon.checkpoint.checksums import checksum
from elastic_daemon.checkpoint.safetensors_io import Extent
from elastic_daemon.errors import HostCopyUnusable
from elastic_daemon.node.resources import file_system_capacity, require_memory
from elastic_daemon.node.runtime.directory import expert_copy_name

MAGIC = b"ELEXPERT"
VERSION = 5
DIGEST_BYTES = len(xxh3_128().digest())
CHUNK_BYTES = 2 << 20  # fits a core's cache for hashing, and releases the GIL long enough for other threads
ALIGNMENT = 64  # of the weights within a file
DIGEST_MISMATCH = "the weights do not match their digest"
_HEADER = struct.Struct("<8sII")

Weights = Mapping[str, torch.Tensor]  # one expert, by parameter name


class HostCopies:
    """The host copies in `directory`, shared by all ranks of a node. `writer` is unique among concurrent writers."""

    def __init__(self, directory: Path, model: str, writer: str) -> None:
        self._directory = directory
        self._model = model
        self._temp_path = directory / f".{writer}.tmp"

    def path(self, layer: int, expert: int) -> Path:
        return self._directory / expert_copy_name(layer, expert)

    def write(self, layer: int, expert: int, weights: Weights) -> int:
        """Atomically write an expert's copy from CPU tensors, and return their size in bytes.

        Raises OSError, with ENOSPC also if the copy would leave too little space or memory free.
        """
        parts = [memoryview(as_bytes(weights[name]).numpy()) for name in _storage_order(weights)]
        size = sum(part.nbytes for part in parts)
        require_memory(size)
        file_system_capacity(self._directory).require(size, "file system of the runtime directory")
        digest = xxh3_128()
        for part in parts:
            digest.update(part)
        (checksum_digest,) = hash_checksums([expert_checksums(weights)])
        head = self._make_header(layer, expert, weights) + digest.digest() + checksum_digest
        self._temp_path.unlink(missing_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            with open(os.open(self._temp_path, flags, 0o600), "wb") as file:
                file.writelines([head, *parts])
            self._temp_path.replace(self.path(layer, expert))
        except OSError:
            self._temp_path.unlink(missing_ok=True)  # a restarting rank may need the space
            raise
        return size

    def read(
        self, layer: int, expert: int, template: Weights, out: torch.Tensor | None = None
    ) -> dict[str, torch.Tensor]:
        """Read and verify an expert's copy, with the names, dtypes and shapes of `template`.

        `out` is an optional byte buffer to read into. Raises HostCopyUnusable.
        """
        digest = xxh3_128()
        with self._open(layer, expert, template) as (file, extent, digests):
            content = torch.empty(extent.size, dtype=torch.uint8) if out is None else out[: extent.size]
            buffer = memoryview(content.numpy())
            for start in range(0, extent.size, CHUNK_BYTES):
                _read_exactly(chunk := buffer[start : start + CHUNK_BYTES], file)
                digest.update(chunk)
        if digest.digest() != digests[:DIGEST_BYTES]:
            raise HostCopyUnusable(DIGEST_MISMATCH)
        return unpack_weights(content, template)

    def locate(self, layer: int, expert: int, template: Weights) -> tuple[Extent, bytes]:
        """Return the extent of the weights and their expected `hash_checksums`. Raises HostCopyUnusable."""
        with self._open(layer, expert, template) as (_, extent, digests):
            return extent, digests[DIGEST_BYTES:]

    @contextlib.contextmanager
    def _open(self, layer: int, expert: int, template: Weights) -> Iterator[tuple[io.FileIO, Extent, bytes]]:
        """Check the header. Yield the file positioned at the weights, their extent, and both digests."""
        prefix, path = self._make_header(layer, expert, template), self.path(layer, expert)
        size = sum(weights.nbytes for weights in template.values())
        try:
            with path.open("rb", buffering=0) as file:
                head = file.read(len(prefix) + 2 * DIGEST_BYTES)
                if not head.startswith(prefix):
                    raise HostCopyUnusable("the header is truncated, or is for another model, expert or format")
                if os.fstat(file.fileno()).st_size != len(head) + size:
                    raise HostCopyUnusable("the file size does not match the weights")
                yield file, Extent(str(path), len(head), size), head[len(prefix) :]
        except OSError as error:
            raise HostCopyUnusable(error.strerror or str(error)) from error

    def _make_header(self, layer: int, expert: int, weights: Weights) -> bytes:
        tensors = [[name, str(weights[name].dtype), list(weights[name].shape)] for name in _storage_order(weights)]
        key = {"model": self._model, "layer": layer, "expert": expert}
        identity = json.dumps({**key, "tensors": tensors}).encode()
        identity += b" " * (-(_HEADER.size + len(identity) + 2 * DIGEST_BYTES) % ALIGNMENT)
        return _HEADER.pack(MAGIC, VERSION, len(identity)) + identity


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor as a flat uint8 tensor, which is a view if the tensor is contiguous."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def expert_checksums(weights: Weights) -> torch.Tensor:
    """Return the checksum of each tensor, on the device of `weights`, without synchronizing."""
    return torch.cat([checksum(weights[name]) for name in _storage_order(weights) if weights[name].numel()])


def hash_checksums(checksums: Sequence[torch.Tensor]) -> list[bytes]:
    """Return the digest of each tensor, with a single device synchronization."""
    if not checksums:
        return []
    digests = [xxh3_128() for _ in checksums]
    for digest, sums in zip(digests, torch.cat([*checksums]).cpu().split([*map(len, checksums)]), strict=True):
        digest.update(sums.numpy().tobytes())
    return [digest.digest() for digest in digests]


def _read_exactly(buffer: memoryview, file: io.FileIO) -> None:
    while buffer:
        if not (count := file.readinto(buffer)):
            raise HostCopyUnusable("the file was truncated while it was read")
        buffer = buffer[count:]


def _storage_order(weights: Weights) -> list[str]:
    """Return the names with the widest dtype first, which keeps every tensor aligned."""
    return sorted(weights, key=lambda name: (-weights[name].element_size(), name))


def unpack_weights(content: torch.Tensor, template: Weights) -> dict[str, torch.Tensor]:
    """Split the weight bytes of a host copy, on any device, into tensors like those of `template`."""
    sizes = {name: template[name].nbytes for name in _storage_order(template)}
    parts = content.split(list(sizes.values()))
    return {
        name: part.view(template[name].dtype).view(template[name].shape)
        for name, part in zip(sizes, parts, strict=True)
    }
