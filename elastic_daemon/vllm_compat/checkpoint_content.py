"""Whether checkpoints on several hosts are the same, without reading all of them: copies differ in their dates.

Of each tensor a few kilobytes are read. Another training changes all weights of a tensor at least a little.
"""

from __future__ import annotations

import hashlib
import os
from typing import Final

from elastic_daemon.model_size.extents import stored_tensors
from elastic_daemon.vllm_compat.checkpoint_identity import WEIGHTS, CheckpointChanged, identify

SAMPLE_BYTES: Final = 4096


def content_of(directory: str) -> str:
    """The same for copies, and for nothing else. Raises CheckpointChanged when it cannot be read."""
    digest = hashlib.blake2b(digest_size=16)
    for name, file in identify(directory).files.items():
        digest.update(f"{name} {file.size} {file.digest}\n".encode())
        if name.endswith(WEIGHTS.removeprefix("*")):
            try:
                _sample(os.path.join(directory, name), digest)
            except (OSError, ValueError) as error:
                raise CheckpointChanged(f"the checkpoint cannot be read: {name}: {error}") from error
    return digest.hexdigest()


def _sample(path: str, digest: hashlib.blake2b) -> None:
    """From the middle of each tensor."""
    with open(path, "rb", buffering=0) as file:
        for tensor in sorted((one.extent for one in stored_tensors(path).values()), key=lambda one: one.first):
            skipped = max(0, (tensor.size - SAMPLE_BYTES) // 2)
            digest.update(os.pread(file.fileno(), min(SAMPLE_BYTES, tensor.size), tensor.first + skipped))
