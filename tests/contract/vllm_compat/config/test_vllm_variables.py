"""The daemon's table covers every environment variable that the replaced parts of vLLM's server read."""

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
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment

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
"""vLLM's server setup, which the daemon replaces."""
GROUP_PREFIXES = ("VLLM_DP_", "VLLM_ELASTIC_EP_", "VLLM_ENGINE_READY_", "VLLM_EXECUTE_MODEL_", "VLLM_RAY_")
"""Prefixes of the variables for engine group membership, placement and timeouts."""


def variables_read_in(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "envs":
            yield node.attr
        elif isinstance(node, ast.Constant) and node.value in envs.environment_variables:
            yield str(node.value)


def test_every_server_variable_is_classified() -> None:
    found: set[str] = set()
    for pattern in REPLACED:
        paths = list(ROOT.glob(pattern))
        assert paths, f"{pattern}: vLLM has moved it"
        found |= {name for path in paths for name in variables_read_in(path)}
    assert "VLLM_API_KEY" in found, "the scan is broken"
    found |= {name for name in envs.environment_variables if name.startswith(GROUP_PREFIXES)}
    found |= {"VLLM_DISABLE_REQUEST_ID_RANDOMIZATION"} & envs.environment_variables.keys()
    removed = set() if VLLM.has_runner_v1 else {"VLLM_DISABLE_LOG_LOGO"}
    assert {variable.name for variable in VLLM_SERVER_ENV_VARS} - removed == found


@pytest.mark.parametrize("name", ["VLLM_BATCH_INVARIANT", "VLLM_USE_DEEP_GEMM"])
def test_invalid_value_is_refused_with_the_variable_name(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "true")
    with pytest.raises(ConfigError, match=f"^{name}: .*'true'.*1 or 0"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")


def test_invalid_logging_level_is_not_blamed_on_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_LOGGING_LEVEL", "loud")
    with pytest.raises(ConfigError, match=r"^VLLM_LOGGING_LEVEL: expected debug"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")
