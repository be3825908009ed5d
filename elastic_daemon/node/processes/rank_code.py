"""The digest of all our code that a rank runs.

No message type shows what ranks exchange in collectives, how they compute checksums or how they plan transfers, so all
ranks of a group must run the same code.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from typing import Final

from elastic_daemon.node.processes.installed_code import PACKAGES, read_sources

ENTRY_POINTS: Final = tuple(f"elastic_daemon.{name}." for name in ("rank", "patches", "vllm_compat", "node.zygote"))
FRONT_END: Final = "elastic_daemon.frontend"
"""The zygote imports it too, but no rank calls it."""

# Dotted names also occur in strings, from which vLLM imports our classes.
_REFERENCE: Final = re.compile(rf"\b((?:{'|'.join(PACKAGES)})(?:\.\w+)*)(?: import (\([^)]*|.*))?")


def compute_rank_code_digest() -> str:
    sources = read_sources()
    # The package's own module has only the version, which may differ during a rolling update.
    modules = sorted(find_rank_modules(sources) - {"elastic_daemon"})
    return hashlib.sha256(repr([(name, sources[name]) for name in modules]).encode()).hexdigest()[:16]


def find_rank_modules(sources: Mapping[str, bytes]) -> set[str]:
    """Return the entry points and all modules that they can import, at any time."""
    found: set[str] = set()
    pending = [name for name in sources if name.startswith(ENTRY_POINTS)]
    while pending:
        if (name := pending.pop()) in sources and name not in found and not name.startswith(FRONT_END):
            found.add(name)
            pending += (name.rpartition(".")[0], *_find_references(sources[name].decode()))
    return found


def _find_references(source: str) -> Iterator[str]:
    for dotted, imported in _REFERENCE.findall(source):
        yield from (dotted, dotted.rpartition(".")[0])
        yield from (f"{dotted}.{name}" for name in re.findall(r"\w+", imported))
