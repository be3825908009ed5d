"""Check that a vLLM source tree has every symbol that the daemon imports or relies on.

    python scripts/vllm_symbols.py DIRECTORY

DIRECTORY contains `vllm/`, like an unpacked wheel. Prints each missing or changed symbol, and exits with status 1 if
there is one.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from elastic_daemon.vllm_compat.versions import V0_32, base_version  # noqa: E402
from scripts.vllm_source import SourceTree, parameters  # noqa: E402
from tests.contract.vllm_symbols import PATCH_TARGETS, RELIED_ON, ReliedOn  # noqa: E402

SYMBOLS = (*RELIED_ON, *PATCH_TARGETS)

WITH_0_32 = ("rank/worker/runner_v1/",)
"""Modules that are imported only with vLLM 0.32."""

VERSION = re.compile(r"^__version__ = .*'(.+)'", re.MULTILINE)


def version_of(directory: Path) -> str:
    """Return the version of the vLLM in a directory, or raise OSError."""
    found = VERSION.search((directory / "vllm" / "_version.py").read_text(encoding="utf-8"))
    if found is None:
        raise OSError(f"{directory}/vllm/_version.py names no version")
    return found[1]


def changes(directory: Path, version: str, listed: Iterable[ReliedOn] = SYMBOLS) -> Iterator[str]:
    """Yield one line for each symbol that is missing or has changed in this version."""
    tree = SourceTree(directory)
    for entry in listed:
        if not entry.symbol.startswith("vllm.") or not entry.holds_for(version):
            continue
        found = tree.resolve(entry.symbol)
        if found is None:
            yield f"{entry.symbol}: gone ({entry.why})"
            continue
        actual = parameters(found)
        if entry.parameters is not None and actual is not None and actual != entry.parameters:
            yield f"{entry.symbol}: takes ({', '.join(actual)}), not ({', '.join(entry.parameters)}) ({entry.why})"
        if missing := set(entry.attributes) - (tree.attributes(found) if entry.attributes else set()):
            yield f"{entry.symbol}: has no {', '.join(sorted(missing))} ({entry.why})"


def moved(directory: Path, version: str, package: Path = ROOT / "elastic_daemon") -> Iterator[str]:
    """Yield one line for each module-level import from vLLM that would fail."""
    tree = SourceTree(directory)
    for path in sorted(package.rglob("*.py")):
        relative_path = path.relative_to(package).as_posix()
        if base_version(version) != V0_32 and relative_path.startswith(WITH_0_32):
            continue
        for statement in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(statement, ast.ImportFrom) and (statement.module or "").split(".")[0] == "vllm":
                for alias in statement.names:
                    if not tree.has(name := f"{statement.module}.{alias.name}"):
                        yield f"{name}: gone ({package.name}/{relative_path} imports it)"


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    directory = Path(arguments[0])
    try:
        version = version_of(directory)
    except OSError as error:
        print(f"no vLLM in {directory}: {error}", file=sys.stderr)
        return 2
    found = [*changes(directory, version), *moved(directory, version)]
    print(*found, sep="\n", end="\n" if found else "")
    checked = sum(entry.holds_for(version) for entry in SYMBOLS)
    print(f"vLLM {version}: {checked} symbols, {len(found)} changed", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
