"""Detects whether the files of a checkpoint have changed.

Metadata files are compared by content, and weight files by size, header and mtime. Reading all weights would take
minutes, and sampling cannot replace the mtime: fine-tuning may change a few experts or rows of one large tensor, and a
download may leave holes.
"""

import fnmatch
import hashlib
import os
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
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

MTIME_RESOLUTIONS_NS: Final = (1, 100, 10**3, 10**6, 10**9)
"""Resolutions to which mounts and archives truncate timestamps."""


@dataclass(frozen=True)
class FileIdentity:
    """Identifies a file. `digest` covers the header of a safetensors file, and the whole content of any other."""

    size: int
    modified_ns: int
    digest: str

    def matches_stat(self, size: int, modified_ns: int) -> bool:
        """Compare size and mtime. A truncated mtime matches too, since a later write cannot produce an earlier one."""
        return size == self.size and any(
            modified_ns == self.modified_ns // resolution * resolution for resolution in MTIME_RESOLUTIONS_NS
        )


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


def identify_file(path: str, known: FileIdentity | None = None) -> FileIdentity:
    """Return a file's identity, without opening it if its size and mtime match `known`. Raises OSError."""
    if known is not None and known.matches_stat((status := os.stat(path)).st_size, status.st_mtime_ns):
        return known
    with open(path, "rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        if fnmatch.fnmatch(path, WEIGHT_FILES):
            prefix = file.read(8)
            content = prefix + file.read(min(int.from_bytes(prefix, "little"), MAX_HEADER_BYTES))
        else:
            content = file.read()
    return FileIdentity(status.st_size, status.st_mtime_ns, hashlib.sha256(content).hexdigest())


def describe_mismatch(directory: str, expected: FileIdentities, actual: FileIdentities) -> str | None:
    """Return a message with the differences and their fix, or None if the checkpoint is unchanged."""
    changes = [
        f"{name} {'is new' if name not in expected else 'is missing' if name not in actual else 'has changed'}"
        for name in sorted(expected.keys() | actual.keys())
        if not _has_same_digest(expected.get(name), actual.get(name))
    ]
    if changes:
        more = [f"and {len(changes) - MAX_LISTED_FILES} more"] if len(changes) > MAX_LISTED_FILES else []
        details = ", ".join([*changes[:MAX_LISTED_FILES], *more]) + "; restore the original checkpoint"
    elif commands := mtime_fix_commands(directory, expected, actual):
        (name, command), *others = commands.items()
        logged = f" ({len(others)} more files: see checkpoint_date_changed in the log)" if others else ""
        details = f"{name} has a new mtime; if you are sure that its content is unchanged, run `{command}`{logged}"
    else:
        return None
    return (
        f"the checkpoint in {directory} differs from the one being served: {details}, or restart the daemon to serve "
        "the current files"
    )


def mtime_fix_commands(directory: str, expected: FileIdentities, actual: FileIdentities) -> dict[str, str]:
    """Return, for each weight file that differs only in its mtime, the command that restores the old mtime."""
    return {
        name: f"touch -c -d {_format_mtime(before.modified_ns)} {shlex.quote(os.path.join(directory, name))}"
        for name, before in expected.items()
        if fnmatch.fnmatch(name, WEIGHT_FILES)
        and _has_same_digest(before, actual.get(name))
        and not before.matches_stat(actual[name].size, actual[name].modified_ns)
    }


def describe_read_error(path: str, error: OSError) -> str:
    return f"the checkpoint cannot be read: {error.filename or path}: {error.strerror}"


def _has_same_digest(left: FileIdentity | None, right: FileIdentity | None) -> bool:
    return left is not None and right is not None and (left.size, left.digest) == (right.size, right.digest)


def _format_mtime(time_ns: int) -> str:
    seconds, nanoseconds = divmod(time_ns, 10**9)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{nanoseconds:09}Z"
