"""Variables that vLLM's own server reads, in code that does not run here: each has its place in our table."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest
import vllm
from vllm import envs

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.environment import VLLM_SERVER_ENV_VARS
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import build_deployment

pytestmark = pytest.mark.contract

ROOT = Path(vllm.__file__).parent
REPLACED = (
    "entrypoints/cli/serve.py",
    "entrypoints/launchers/app.py",
    f"{VLLM.cli_args_module.removeprefix('vllm.').replace('.', '/')}.py",
    "entrypoints/launchers/launcher.py",
    "entrypoints/launchers/api_server/*.py",
    "entrypoints/launchers/utils/*.py",
    "entrypoints/serve/middleware/*.py",
    "entrypoints/serve/lora/*.py",
    "entrypoints/serve/engine/serving.py",
    "entrypoints/serve/utils/api_utils.py",
    "entrypoints/generate/api_router.py",
)
"""What starts vLLM's server and puts it together: the daemon does that itself."""
OF_GROUPS = ("VLLM_DP_", "VLLM_ELASTIC_EP_", "VLLM_ENGINE_READY_", "VLLM_EXECUTE_MODEL_")
"""Beginnings of those that say who belongs to a group of engines, and how long its processes are waited for."""


def read_in(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "envs":
            yield node.attr
        elif isinstance(node, ast.Constant) and node.value in envs.environment_variables:
            yield str(node.value)


def test_each_variable_of_vllms_server_is_judged() -> None:
    found: set[str] = set()
    for pattern in REPLACED:
        paths = list(ROOT.glob(pattern))
        assert paths, f"{pattern}: vLLM has moved it"
        found |= {name for path in paths for name in read_in(path)}
    assert "VLLM_API_KEY" in found, "the scan finds nothing: it is broken"
    found |= {name for name in envs.environment_variables if name.startswith(OF_GROUPS)}
    found |= {"VLLM_DISABLE_REQUEST_ID_RANDOMIZATION"} & envs.environment_variables.keys()
    gone = set() if VLLM.has_runner_v1 else {"VLLM_DISABLE_LOG_LOGO"}
    assert {variable.name for variable in VLLM_SERVER_ENV_VARS} - gone == found


@pytest.mark.parametrize("name", ["VLLM_BATCH_INVARIANT", "VLLM_USE_DEEP_GEMM"])
def test_a_value_that_vllm_cannot_read_is_refused_by_its_name(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "true")
    with pytest.raises(ConfigError, match=f"^{name}: .*'true'.*1 or 0"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")


def test_an_unknown_level_of_the_log_is_not_blamed_on_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_LOGGING_LEVEL", "loud")
    with pytest.raises(ConfigError, match=r"^VLLM_LOGGING_LEVEL: expected debug"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")
