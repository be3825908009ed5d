"""Every module imports, and its annotations evaluate. Before Python 3.14, a definition evaluates them itself."""

import ast
import importlib
import sys
from pathlib import Path

import pytest

from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, needs(V0_36)]

ROOT = Path(__file__).parents[2]
PROGRAMS = ("__main__", "sitecustomize")
CPU_ONLY = ("runner_v1.replacements",)  # the drill in scripts/test_oldest_python.sh imports it


def inner_annotations(tree):
    """Yield those of functions in functions, which an import does not reach."""
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    for outer in ast.walk(tree):
        if isinstance(outer, functions):
            for node in ast.walk(outer):
                annotation = node.annotation if isinstance(node, ast.arg) else getattr(node, "returns", None)
                if annotation is not None:
                    yield annotation


@pytest.mark.parametrize("package", ["elastic_daemon", "watchdog", "bench", "scripts.training"])
def test_package_imports(package, monkeypatch):
    if sys.modules.get("ray", True) is None:  # hidden from vLLM
        monkeypatch.delitem(sys.modules, "ray")
    failures = {}
    for path in sorted((ROOT / package.replace(".", "/")).rglob("*.py")):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if name.endswith(PROGRAMS + CPU_ONLY):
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
