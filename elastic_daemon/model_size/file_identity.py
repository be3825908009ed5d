"""The files that a model is made of, and what tells each from another one of its name.

Texts are told by their bytes. Weights are told by size, header and time of writing: to read them all would take
minutes, and no sample can stand in for the time. A training may change a few experts or rows of one large tensor, and
a download may have left holes.
"""

from __future__ import annotations

import fnmatch
import hashlib
import os
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from elastic_daemon.model_size.safetensors_io import MAX_HEADER_BYTES

WEIGHT_FILES: Final = "*.safetensors"

METADATA_FILES: Final = (
    "*config.json",
    "*index.json",
    "*tokens*.json",
    "tokenizer*",
    "tekken.json",
    "params.json",
    "vocab.*",
    "merges.txt",
    "chat_template*",
    "*.model",
    "*.tiktoken",
    "*.py",
)
"""What configuration, tokenizer, chat template and code of a model are called. Other files may come and go."""

MAX_LISTED_FILES: Final = 3
"""Files that a message names."""

MTIME_RESOLUTIONS_NS: Final = (1, 100, 10**3, 10**6, 10**9)
"""What mounts and archives cut a time down to."""


@dataclass(frozen=True)
class FileIdentity:
    """`digest`: of the header of a safetensors file, of all of any other."""

    size: int
    modified_ns: int
    digest: str

    def matches_stat(self, size: int, modified_ns: int) -> bool:
        """Also with fewer digits of the time: a later writing has no earlier one."""
        return size == self.size and any(
            modified_ns == self.modified_ns // grain * grain for grain in MTIME_RESOLUTIONS_NS
        )


FileIdentities = Mapping[str, FileIdentity]
"""By name."""


def identify_files(
    directory: str, patterns: Iterable[str] = (WEIGHT_FILES, *METADATA_FILES), known: FileIdentities | None = None
) -> FileIdentities:
    """Those that still fit what is `known` of them are not opened. Raises OSError."""
    wanted = tuple(patterns)
    names = sorted(name for name in os.listdir(directory) if matches_any(name, wanted))
    return {name: identify_file(os.path.join(directory, name), (known or {}).get(name)) for name in names}


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatch(name, one) for one in patterns)


def identify_file(path: str, known: FileIdentity | None = None) -> FileIdentity:
    """It is not opened if it still fits what is `known` of it. Raises OSError."""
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


def describe_mismatch(directory: str, expected: FileIdentities, found: FileIdentities) -> str | None:
    """What tells them apart and what to do about it, in words; None: they are the same. Pure."""
    changes = [
        f"{name} is {'new' if name not in expected else 'gone' if name not in found else 'another file'}"
        for name in sorted(expected.keys() | found.keys())
        if not _has_same_digest(expected.get(name), found.get(name))
    ]
    if changes:
        more = [f"and {len(changes) - MAX_LISTED_FILES} more"] if len(changes) > MAX_LISTED_FILES else []
        what = ", ".join([*changes[:MAX_LISTED_FILES], *more]) + "; put it back"
    elif repairs := mtime_fix_commands(directory, expected, found):
        (name, command), *others = repairs.items()
        logged = f" ({len(others)} more files too: see checkpoint_date_changed in the log)" if others else ""
        what = f"{name} is another file, or only its date is new; if its bytes are surely the same, `{command}`{logged}"
    else:
        return None
    return (
        f"the checkpoint in {directory} is not the one that this daemon serves: {what}, or restart the daemon to serve "
        "what is there now"
    )


def mtime_fix_commands(directory: str, expected: FileIdentities, found: FileIdentities) -> dict[str, str]:
    """By name, for weights that only their date tells apart: the command that gives them the old one. Pure."""
    return {
        name: f"touch -c -d {_format_mtime(before.modified_ns)} {shlex.quote(os.path.join(directory, name))}"
        for name, before in expected.items()
        if fnmatch.fnmatch(name, WEIGHT_FILES)
        and _has_same_digest(before, found.get(name))
        and not before.matches_stat(found[name].size, found[name].modified_ns)
    }


def describe_read_error(path: str, error: OSError) -> str:
    return f"the checkpoint cannot be read: {error.filename or path}: {error.strerror}"


def _has_same_digest(one: FileIdentity | None, other: FileIdentity | None) -> bool:
    return one is not None and other is not None and (one.size, one.digest) == (other.size, other.digest)


def _format_mtime(time_ns: int) -> str:
    whole_s, rest_ns = divmod(time_ns, 10**9)
    return f"{datetime.fromtimestamp(whole_s, UTC):%Y-%m-%dT%H:%M:%S}.{rest_ns:09}Z"
