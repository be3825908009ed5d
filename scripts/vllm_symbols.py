"""Whether a version of vLLM that need not be installed has what the daemon relies on, and what it imports.

python scripts/vllm_symbols.py FOLDER    exit status 1, and a line for each symbol that is missing or has changed

FOLDER holds `vllm/`, as an unpacked wheel does.
"""

from __future__ import annotations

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

WITH_0_32 = ("rank/worker/runner_v1/", "patches/runner_v1.py")
"""What only deployments on that version import."""

VERSION = re.compile(r"^__version__ = .*'(.+)'", re.MULTILINE)


def version_of(folder: Path) -> str:
    """Of the vLLM in `folder`. Raises OSError if there is none."""
    found = VERSION.search((folder / "vllm" / "_version.py").read_text(encoding="utf-8"))
    if found is None:
        raise OSError(f"{folder}/vllm/_version.py names no version")
    return found[1]


def changes(folder: Path, version: str, listed: Iterable[ReliedOn] = SYMBOLS) -> Iterator[str]:
    """What is relied on with this version and is not so in the sources, a line each."""
    tree = SourceTree(folder)
    for one in listed:
        if not one.symbol.startswith("vllm.") or not one.holds_for(version):
            continue
        found = tree.resolve(one.symbol)
        if found is None:
            yield f"{one.symbol}: gone ({one.why})"
            continue
        now = parameters(found)
        if one.parameters is not None and now is not None and now != one.parameters:
            yield f"{one.symbol}: takes ({', '.join(now)}), not ({', '.join(one.parameters)}) ({one.why})"
        if missing := set(one.attributes) - (tree.attributes(found) if one.attributes else set()):
            yield f"{one.symbol}: has no {', '.join(sorted(missing))} ({one.why})"


def moved(folder: Path, version: str, package: Path = ROOT / "elastic_daemon") -> Iterator[str]:
    """What modules of the daemon import from vLLM whenever they are imported, and is not there, a line each."""
    tree = SourceTree(folder)
    for path in sorted(package.rglob("*.py")):
        place = path.relative_to(package).as_posix()
        if base_version(version) != V0_32 and place.startswith(WITH_0_32):
            continue
        for statement in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(statement, ast.ImportFrom) and (statement.module or "").split(".")[0] == "vllm":
                for alias in statement.names:
                    if not tree.has(name := f"{statement.module}.{alias.name}"):
                        yield f"{name}: gone ({package.name}/{place} imports it)"


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        print(__doc__, file=sys.stderr)
        return 2
    folder = Path(arguments[0])
    try:
        version = version_of(folder)
    except OSError as error:
        print(f"no vLLM in {folder}: {error}", file=sys.stderr)
        return 2
    found = [*changes(folder, version), *moved(folder, version)]
    print(*found, sep="\n", end="\n" if found else "")
    checked = sum(one.holds_for(version) for one in SYMBOLS)
    print(f"vLLM {version}: {checked} symbols, {len(found)} changed", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
