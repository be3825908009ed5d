"""The identity of a model, from the contents of its files. Every key that stands for a model derives from it.

Metadata files are compared by content, and weight files by size and header. Ranks report a digest of the tensors.
"""

import fnmatch
import hashlib
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from elastic_daemon.checkpoint.safetensors_io import MAX_HEADER_BYTES

WEIGHT_FILES: Final = "*.safetensors"

METADATA_FILES: Final = (
    "config.json", "generation_config.json", "*processor_config.json", "*quant*config.json", "params.json",
    "*.safetensors.index.json", "tokenizer*", "tekken.json", "added_tokens.json", "special_tokens_map.json", "vocab.*",
    "merges.txt", "chat_template*", "*.model", "*.tiktoken",
)  # fmt: skip
"""A model's configuration, tokenizer and chat template. Any other file counts only if these or their code name it."""

MAX_LISTED_FILES: Final = 3
"""The number of files that a message lists."""


@dataclass(frozen=True)
class ModelIdentity:
    """What determines a model's answers, besides its tensors. It is the same on any path, and from any source.

    `files` is a digest of the metadata files, and `settings` has the flags that change what the model computes.
    """

    files: str = ""
    settings: tuple[str | None, ...] = ()

    def derive_key(self, *more: object) -> str:
        """Return a key for what depends on this model and on `more`."""
        return digest_value((self.files, *self.settings, *more))[:16]

    def identify_weights(self, tensors_digest: str) -> str:
        """Return an id that is equal for two daemons if a response that began on one can continue on the other."""
        return tensors_digest and hashlib.sha256(f"{self.derive_key()} {tensors_digest}".encode()).hexdigest()[:16]


def digest_value(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()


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
    """Identify the model's files, as `identify_file` does. `known` is an earlier result. Raises OSError."""
    names = list_model_files(directory, patterns, known)
    return {name: identify_file(os.path.join(directory, name), (known or {}).get(name)) for name in names}


def list_model_files(directory: str | Path, patterns: Iterable[str], known: Iterable[str] | None = None) -> list[str]:
    """Return the files that match `patterns`, and those that they name. With the `known` ones, this opens no file."""
    present, patterns = {*os.listdir(directory)}, tuple(patterns)
    used = [name for name in present if matches_any(name, patterns) or name in (known or ())]
    others = {name for name in present.difference(used) if name.endswith((".py", ".json", ".jinja"))}
    for source in used if known is None else ():  # it grows
        if others and source.endswith(("config.json", ".py")):
            text = Path(directory, source).read_text(errors="replace")
            modules = re.findall(r'(?:"|--|from\s+\.)(\w+)(?=\.\w+"|\s+import)', text)  # `auto_map`, or an import
            named = others & {*(f"{module}.py" for module in modules), *re.findall(r"[\w.-]+\.j\w+", text)}
            used += named
            others -= named
    return sorted(used)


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
    return digest_value([(name, file.size, file.digest) for name, file in files.items()])


def describe_mismatch(directory: str, expected: FileIdentities, actual: FileIdentities) -> str | None:
    """Return a message with the differences and their fix, or None if the checkpoint is unchanged."""
    changes = [
        f"{name} {'is new' if name not in expected else 'is missing' if name not in actual else 'has changed'}"
        for name in sorted(expected.keys() | actual.keys())
        if expected.get(name) != actual.get(name)
    ]
    return describe_changes(directory, changes) if changes else None


def describe_changes(directory: str, changes: Sequence[str]) -> str:
    return (
        f"the checkpoint in {directory} differs from the one being served: {list_briefly(changes)}; restore the "
        "original checkpoint. A restart repairs a downloaded model, and serves a directory that was completely replaced"
    )


def list_briefly(items: Sequence[str]) -> str:
    more = [f"and {len(items) - MAX_LISTED_FILES} more"] if len(items) > MAX_LISTED_FILES else []
    return ", ".join([*items[:MAX_LISTED_FILES], *more])


def describe_read_error(path: str, error: OSError | ValueError) -> str:
    if isinstance(error, OSError):
        return f"the checkpoint cannot be read: {error.filename or path}: {error.strerror}"
    return f"the checkpoint cannot be read: {path}: {error}"
