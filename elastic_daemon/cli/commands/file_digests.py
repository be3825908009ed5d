"""What vLLM's flags name on the disk: models, adapters, templates, plugins. Ranks and front end have it from their
start, so a restart of the service has to know whether it has changed."""

from __future__ import annotations

import contextlib
import fnmatch
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from elastic_daemon.model_size.file_identity import METADATA_FILES, WEIGHT_FILES
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import find_module_file

MAX_HASHED_BYTES = 1 << 20
"""A smaller file counts by its content: tools that manage hosts write the same one again."""

_PATH_DELIMITERS = re.compile(r"""[=,"'{}\s]+""")
"""Paths stand in JSON too, and behind the name of an adapter."""


def digest_referenced_files(flags: Iterable[str]) -> dict[str, str]:
    """A digest by path. What cannot be read is left out: a daemon that serves must not end for a start that fails."""
    found = {}
    for name in {part for flag in flags for part in _path_candidates(flag) if part}:
        with contextlib.suppress(OSError, ValueError):
            if (state := _path_fingerprint(Path(find_module_file(name) or os.path.expanduser(name)))) is not None:
                found[name] = hashlib.sha256(repr(state).encode()).hexdigest()[:16]  # all go in one packet
    return found


def _path_candidates(flag: str) -> Iterator[str]:
    """All that may be a path, also one with spaces."""
    yield from _PATH_DELIMITERS.split(flag)
    for rest in (flag, *(flag[found.end() :] for found in re.finditer("=", flag))):
        yield rest
        with contextlib.suppress(ValueError, RecursionError):
            yield from _json_strings(json.loads(rest))


def _json_strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _json_strings(each)


def _path_fingerprint(path: Path) -> object:
    if path.is_file():
        return path.read_bytes() if path.stat().st_size <= MAX_HASHED_BYTES else _size_and_mtime(path)
    names = sorted(os.listdir(path))
    if not any(fnmatch.filter(names, pattern) for pattern in (WEIGHT_FILES, "*config.json", "tokenizer*")):
        return None  # for what is written, or for pictures
    parts = [
        name
        for name in names
        if any(fnmatch.fnmatch(name, one) for one in (WEIGHT_FILES, "adapter_*", *METADATA_FILES))
    ]
    return path.resolve(), [(name, _size_and_mtime(path / name)) for name in parts]


def _size_and_mtime(path: Path) -> tuple[int, int]:
    found = path.stat()
    return found.st_size, found.st_mtime_ns
