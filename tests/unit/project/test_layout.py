"""The packages import in one direction, without cycles."""

import ast
import re
from collections.abc import Iterator, Sequence
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support.documents import ROOT

PACKAGE = ROOT / "elastic_daemon"

LAYERS = (
    {"cli", "node/zygote"},
    {"head/supervisor", "frontend", "rank"},
    {"head/master", "gateway"},
    {"cluster", "vllm_compat"},
    {"node"},
    {"api"},
    {"telemetry", "wire"},
    {"controller", "settings", "patches"},
    {"checkpoint"},
    {"controller/placement", "errors", "concurrency"},
    {"resources"},
)
"""From top to bottom. Each folder or file imports only from lower layers."""

DEPTHS = {name: depth for depth, layer in enumerate(LAYERS) for name in layer}


def layer(parts: Sequence[str]) -> str:
    """Return the layer of a module, given the parts of its name below the package."""
    return subfolder if (subfolder := "/".join(parts[:2])) in DEPTHS else parts[0]


def layer_of(path: Path) -> str:
    return layer(path.relative_to(PACKAGE).with_suffix("").parts)


def imported(path: Path) -> Iterator[str]:
    """Yield the layers that a file imports from, including lazy imports."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: use absolute imports"
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            continue
        yield from (layer(name.split(".")[1:]) for name in names if name.startswith("elastic_daemon."))


def test_each_folder_has_a_layer() -> None:
    layers = {layer_of(path) for path in PACKAGE.rglob("*.py")} - {"__init__", "head"}
    assert layers == DEPTHS.keys(), "give it a layer in LAYERS, and a row in docs/architecture.md"


def test_folders_import_in_one_direction() -> None:
    wrong = {
        f"{path.relative_to(PACKAGE)} imports from {other}"
        for path in PACKAGE.rglob("*.py")
        for other in imported(path)
        if other in DEPTHS and other != (own := layer_of(path)) and DEPTHS[other] <= DEPTHS.get(own, -1)
    }
    assert not wrong


def test_modules_have_no_import_cycle() -> None:
    paths = [path for package in ("elastic_daemon", "watchdog") for path in (ROOT / package).rglob("*.py")]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}
    graph = {module: set() for module in modules}
    for module, path in modules.items():
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                graph[module] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                names = (f"{node.module}.{alias.name}" for alias in node.names)
                graph[module] |= {name if name in modules else node.module for name in names}
    assert set(TopologicalSorter(graph).static_order()) >= modules.keys()  # Raises CycleError, which names the cycle.


def top_imports(path: Path) -> Iterator[str]:
    """Yield a module's top-level imports."""
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


GONE = ("vllm.v1.worker.gpu_model_runner", "vllm.v1.worker.gpu_input_batch", "vllm.v1.worker.cpu_model_runner")
"""Modules of model runner V1, and the daemon's modules that need them."""


def test_runner_v1_is_imported_only_by_its_own_modules() -> None:
    first = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if any(name.startswith((*GONE, "elastic_daemon.rank.worker.runner_v1")) for name in top_imports(path))
    }
    others = {name for name in first if not name.startswith("rank/worker/runner_v1/")}
    assert others == {"rank/worker/cpu.py"}


def test_version_checks_stay_in_one_module() -> None:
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
    [
        (r"select\.select", "takes no descriptor beyond 1023"),
        (r"hashlib\.(blake2|md5|sha1)(?!.*usedforsecurity=False)", "fails in FIPS mode"),
    ],
)
def test_no_system_call_that_some_nodes_block(call, why):
    sources = [*PACKAGE.rglob("*.py"), *PACKAGE.with_name("watchdog").rglob("*.py")]
    assert not [path for path in sources if re.search(call, path.read_text(encoding="utf-8"))], why
