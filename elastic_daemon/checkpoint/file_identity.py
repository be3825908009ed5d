"""Detects whether the files of a checkpoint have changed.

Metadata files are compared by content, and weight files by size and header. Tensors have digests of their own.
"""

import fnmatch
import hashlib
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from elastic_daemon.checkpoint.safetensors_io import MAX_HEADER_BYTES

WEIGHT_FILES: Final = "*.safetensors"

METADATA_FILES: Final = (
    "*config.json", "*index.json", "*tokens*.json", "tokenizer*", "tekken.json", "params.json", "vocab.*", "merges.txt",
    "chat_template*", "*.model", "*.tiktoken", "*.py",
)  # fmt: skip
"""A model's configuration, tokenizer, chat template and code. Other files may change freely."""

MAX_LISTED_FILES: Final = 3
"""The number of files that a message lists."""


@dataclass(frozen=True)
class FileIdentity:
    """Identifies a file. `digest` covers the header of a safetensors file, and the whole content of any other."""

    size: int
    digest: str
    stamp: str = field(default="", compare=False)


FileIdentities = Mapping[str, FileIdentity]
"""Identities by file name."""


def identify_files(
    directory: str, patterns: Iterable[str] = (WEIGHT_FILES, *METADATA_FILES), known: FileIdentities | None = None
) -> FileIdentities:
    """Identify the files that match `patterns`, as `identify_file` does. Raises OSError."""
    patterns = tuple(patterns)
    names = sorted(name for name in os.listdir(directory) if matches_any(name, patterns))
    return {name: identify_file(os.path.join(directory, name), (known or {}).get(name)) for name in names}


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatch(name, pattern) for pattern in patterns)


def get_stamp(status: os.stat_result) -> str:
    """Return a value that any write changes. Programs restore the mtime, but cannot set the ctime."""
    return f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def identify_file(path: str, known: FileIdentity | None = None) -> FileIdentity:
    """Return a file's identity, without opening it if it has the stamp of `known`. Raises OSError."""
    if known is not None and known.stamp == get_stamp(os.stat(path)):
        return known
    with open(path, "rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        if fnmatch.fnmatch(path, WEIGHT_FILES):
            prefix = file.read(8)
            content = prefix + file.read(min(int.from_bytes(prefix, "little"), MAX_HEADER_BYTES))
        else:
            content = file.read()
    return FileIdentity(status.st_size, hashlib.sha256(content).hexdigest(), get_stamp(status))


def digest_identities(files: FileIdentities) -> str:
    """Return a digest that is equal for all copies of these files."""
    return hashlib.sha256(repr([(name, file.size, file.digest) for name, file in files.items()]).encode()).hexdigest()


def describe_mismatch(directory: str, expected: FileIdentities, actual: FileIdentities) -> str | None:
    """Return a message with the differences and their fix, or None if the checkpoint is unchanged."""
    changes = [
        f"{name} {'is new' if name not in expected else 'is missing' if name not in actual else 'has changed'}"
        for name in sorted(expected.keys() | actual.keys())
        if expected.get(name) != actual.get(name)
    ]
    return describe_changes(directory, changes) if changes else None


def describe_changes(directory: str, changes: Sequence[str]) -> str:
    more = [f"and {len(changes) - MAX_LISTED_FILES} more"] if len(changes) > MAX_LISTED_FILES else []
    return (
        f"the checkpoint in {directory} differs from the one being served: "
        f"{', '.join([*changes[:MAX_LISTED_FILES], *more])}; restore the original checkpoint, or restart the daemon to "
        "serve the current files"
    )


def describe_read_error(path: str, error: OSError | ValueError) -> str:
    if isinstance(error, OSError):
        return f"the checkpoint cannot be read: {error.filename or path}: {error.strerror}"
    return f"the checkpoint cannot be read: {path}: {error}"
