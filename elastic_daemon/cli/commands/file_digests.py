"""Digests of the files that vLLM's flags refer to: models, adapters, templates and plugins.

Ranks and the front end read these files only at startup, so a service restart must detect whether they have changed.
"""

import contextlib
import fnmatch
import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from elastic_daemon.checkpoint.file_identity import METADATA_FILES, WEIGHT_FILES, matches_any
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import find_module_file

MAX_HASHED_BYTES = 1 << 20
"""Smaller files are compared by content, because configuration management tools rewrite unchanged files."""

_PATH_DELIMITERS = re.compile(r"""[=,"'{}\s]+""")
"""Paths also occur inside JSON and after an adapter's name."""


def digest_referenced_files(flags: Iterable[str]) -> dict[str, str]:
    """Return a digest per path. Unreadable paths are omitted: a running daemon must not stop for a start that fails."""
    digests = {}
    for name in {part for flag in flags for part in _path_candidates(flag) if part}:
        with contextlib.suppress(OSError, ValueError):
            if (state := _path_fingerprint(Path(find_module_file(name) or os.path.expanduser(name)))) is not None:
                digests[name] = hashlib.sha256(repr(state).encode()).hexdigest()[:16]  # all must fit in one packet
    return digests


def _path_candidates(flag: str) -> Iterator[str]:
    """Yield every substring that may be a path, including paths with spaces."""
    yield from _PATH_DELIMITERS.split(flag)
    for rest in (flag, *(flag[match.end() :] for match in re.finditer("=", flag))):
        yield rest
        with contextlib.suppress(ValueError, RecursionError):
            yield from _json_strings(json.loads(rest))


def _json_strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _json_strings(item)


def _path_fingerprint(path: Path) -> object:
    if path.is_file():
        return path.read_bytes() if path.stat().st_size <= MAX_HASHED_BYTES else _size_and_mtime(path)
    names = sorted(os.listdir(path))
    if not any(fnmatch.filter(names, pattern) for pattern in (WEIGHT_FILES, "*config.json", "tokenizer*")):
        return None  # not a model: an output or media directory, for example
    patterns = (WEIGHT_FILES, "adapter_*", *METADATA_FILES)
    return path.resolve(), [(name, _size_and_mtime(path / name)) for name in names if matches_any(name, patterns)]


def _size_and_mtime(path: Path) -> tuple[int, int]:
    stat = path.stat()
    return stat.st_size, stat.st_mtime_ns
