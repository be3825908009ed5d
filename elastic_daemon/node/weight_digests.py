"""Digests of the whole contents of weight files, which a node computes once for all its ranks.

The ranks' own checksums cannot show that one has loaded the wrong weights, because ranks hold different experts in
different layouts. So each reports the digests of the files that it has read, and the controller compares them.
"""

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
from xxhash import xxh3_128

from elastic_daemon.checkpoint.identity import get_stamp
from elastic_daemon.checkpoint.safetensors_io import read_safetensors_header
from elastic_daemon.controller.experts.weights import pack_tensors
from elastic_daemon.controller.protocol import WeightFile

CHUNK_BYTES: Final = 512 << 10  # stays in a core's cache between the read and the hash
TAIL_BYTES: Final = 64 << 10  # more than a norm's weights, which two versions often share


def hash_weight_file(path: str, on_progress: Callable[[], None] = lambda: None) -> WeightFile:
    """Read all tensors of a file, without holding the GIL. Raises OSError or ValueError."""
    status, digests, buffer = os.stat(path), {}, memoryview(bytearray(CHUNK_BYTES))
    tensors = sorted(read_safetensors_header(path).items(), key=lambda item: item[1].extent.offset)
    with open(path, "rb", buffering=0) as file:
        for name, tensor in tensors:
            digest, remaining = xxh3_128(f"{name} {tensor.dtype} {tensor.shape}".encode()), tensor.extent.size
            file.seek(tensor.extent.offset)
            while remaining:
                if not (count := file.readinto(buffer[:remaining])):
                    raise ValueError("it is truncated")
                digest.update(buffer[:count])
                remaining -= count
                on_progress()
            digests[name] = digest.hexdigest()
        last_bytes = os.pread(file.fileno(), TAIL_BYTES, max(0, status.st_size - TAIL_BYTES))
    if get_stamp(os.stat(path)) != get_stamp(status):
        raise ValueError("it is being written")
    total = xxh3_128("".join(sorted(digests.values())).encode()).hexdigest()
    tail = xxh3_128(last_bytes).hexdigest() if any(last_bytes) else ""
    return WeightFile(os.path.basename(path), total, pack_tensors(digests), get_stamp(status), status.st_ino, tail)


class DigestCache:
    """Keeps each result in a file under the node's `directory`, for as long as the weight file is not written."""

    def __init__(self, directory: str | Path) -> None:
        self._directory = directory

    def get(self, path: str, on_progress: Callable[[], None] = lambda: None) -> WeightFile:
        """Raises OSError or ValueError."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            known = msgspec.msgpack.decode(self._get_entry(path).read_bytes(), type=WeightFile)
            if known.stamp == get_stamp(os.stat(path)):
                return known
        self._store(path, file := hash_weight_file(path, on_progress))
        return file

    def adopt(self, path: str, file: WeightFile) -> None:
        """Take another node's result if that has read this very file, on shared storage. Raises OSError."""
        if (get_stamp(status := os.stat(path)), status.st_ino) == (file.stamp, file.inode):
            self._store(path, replace(file, name=os.path.basename(path)))

    def _get_entry(self, path: str) -> Path:
        name = hashlib.sha256(os.fsencode(f"{os.path.realpath(path)} {os.path.basename(path)}")).hexdigest()[:32]
        return Path(self._directory, f"weights-{name}")

    def _store(self, path: str, file: WeightFile) -> None:
        with (
            contextlib.suppress(OSError),  # then the file is read again
            tempfile.NamedTemporaryFile(prefix="weights-", dir=self._directory, delete_on_close=False) as temporary,
        ):
            temporary.write(msgspec.msgpack.encode(file))
            temporary.close()
            os.replace(temporary.name, self._get_entry(path))
