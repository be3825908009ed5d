"""Every module imports, and its annotations evaluate. Before Python 3.14, a definition evaluates them itself."""

import ast
import importlib
from pathlib import Path

import pytest

from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

ROOT = Path(__file__).parents[2]
PROGRAMS = ("__main__", "sitecustomize")
GPU_RUNNER = ("worker.runner_v2", "worker.speculators", "cuda_graphs.manager")
OTHER_VERSION = GPU_RUNNER if VLLM.has_runner_v1 else ("runner_v1.replacements",)


def inner_annotations(tree):
    """Yield those of functions in functions, which an import does not reach."""
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    for outer in ast.walk(tree):
        if isinstance(outer, functions):
            for node in ast.walk(outer):
                annotation = node.annotation if isinstance(node, ast.arg) else getattr(node, "returns", None)
                if annotation is not None:
                    yield annotation


@pytest.mark.parametrize("package", ["elastic_daemon", "watchdog", "bench", "training"])
def test_package_imports(package):
    failures = {}
    for path in sorted((ROOT / package).rglob("*.py")):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if name.endswith(PROGRAMS + OTHER_VERSION):
            continue
        try:
            namespace = vars(importlib.import_module(name))
            if "annotations" not in namespace:  # from __future__
                for annotation in inner_annotations(ast.parse(path.read_text())):
                    try:
                        eval(ast.unparse(annotation), namespace)
                    except NameError:
                        pass  # a local name or a type parameter; ruff checks names
        except Exception as error:
            failures[name] = repr(error)
    assert failures == {}
