"""Folders of the daemon import in one direction."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.documents import ROOT

PACKAGE = ROOT / "elastic_daemon"

LAYERS = (
    {"cli", "zygote"},
    {"supervisor", "frontend", "rank", "on_ray"},
    {"master", "patches/*"},
    {"multinode", "vllm_compat"},
    {"checkpoint", "watchdog_link"},
    {"process", "api"},
    {"telemetry", "wire"},
    {"controller", "model_size", "settings", "patches"},
    {"placement", "errors", "concurrency"},
)
"""From the top. Each folder (or file) imports from layers below its own, and from none beside it."""

DEPTHS = {name: depth for depth, layer in enumerate(LAYERS) for name in layer}


REGISTRY = ("__init__", "catalog", "registry")
"""These modules are the layer `patches`, which any code above may use. Its other modules are the layer `patches/*`."""


def place(parts: Sequence[str]) -> str:
    """Return the layer of a module, given the parts of its name below the package."""
    is_topic = parts[0] == "patches" and len(parts) > 1 and parts[1] not in REGISTRY
    return "patches/*" if is_topic else parts[0]


def place_of(path: Path) -> str:
    return place(path.relative_to(PACKAGE).with_suffix("").parts)


def imported(path: Path) -> Iterator[str]:
    """Places of the package that a file imports from, anywhere in it."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative imports hide where they lead"
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        yield from (place(name.split(".")[1:]) for name in names if name.startswith("elastic_daemon."))


def test_each_folder_has_its_place() -> None:
    places = {place_of(path) for path in PACKAGE.rglob("*.py")} - {"__init__"}
    assert places == DEPTHS.keys(), "give it a layer in LAYERS, and a row in docs/architecture.md"


def test_folders_import_in_one_direction() -> None:
    wrong = {
        f"{path.relative_to(PACKAGE)} imports from {other}"
        for path in PACKAGE.rglob("*.py")
        for other in imported(path)
        if other in DEPTHS and other != (own := place_of(path)) and DEPTHS[other] <= DEPTHS.get(own, -1)
    }
    assert not wrong


def top_imports(path: Path) -> Iterator[str]:
    """What a module imports whenever it is imported itself."""
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


GONE = ("vllm.v1.worker.gpu_model_runner", "vllm.v1.worker.gpu_input_batch", "vllm.v1.worker.cpu_model_runner")
"""Modules of model runner V1, and with them ours that need them."""


def test_only_who_runs_the_first_model_runner_imports_it() -> None:
    first = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if any(
            name.startswith((*GONE, "elastic_daemon.rank.worker.runner_v1", "elastic_daemon.patches.runner_v1"))
            for name in top_imports(path)
        )
    }
    others = {name for name in first if not name.startswith("rank/worker/runner_v1/")}
    assert others == {"rank/worker/cpu.py", "patches/runner_v1.py"}


def test_one_place_knows_what_differs_between_versions_of_vllm() -> None:
    asking = {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if asks_for_version(path)}
    assert asking == {"patches/registry.py", "vllm_compat/by_version.py", "vllm_compat/versions.py"}


def asks_for_version(path: Path) -> bool:
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return any(
        (isinstance(node, ast.Attribute) and node.attr == "__version__" and ast.unparse(node.value) == "vllm")
        or (isinstance(node, ast.ImportFrom) and node.module == "vllm" and node.names[0].name == "__version__")
        for node in ast.walk(tree)
    )


@pytest.mark.parametrize(
    ("call", "why"),
    [(r"select\.select", "takes no descriptor beyond 1023"), (r"hashlib\.(blake2|md5|sha1)", "fails in FIPS mode")],
)
def test_no_call_that_some_hosts_refuse(call, why):
    sources = [*PACKAGE.rglob("*.py"), *PACKAGE.with_name("watchdog").rglob("*.py")]
    assert not [path for path in sources if re.search(call, path.read_text(encoding="utf-8"))], why
