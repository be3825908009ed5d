"""vLLM looks at models in forks of the daemon's process."""

from __future__ import annotations

import errno
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from vllm.model_executor.models import registry

from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.vllm_compat.config import build

pytestmark = pytest.mark.contract


def test_no_other_program_looks_at_a_model(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path))  # where it would find what it saw before
    monkeypatch.setattr(registry, "_SUBPROCESS_COMMAND", ["false"])
    model = registry.ModelRegistry.models["Qwen3MoeForCausalLM"]
    with build.inspect_models_in_fork():
        found = model.inspect_model_cls()
    assert found.architecture == "Qwen3MoeForCausalLM"
    assert list(tmp_path.rglob("*.json"))  # and it keeps this for the next time


def test_it_is_another_process() -> None:
    with build.inspect_models_in_fork():
        assert registry._run_in_subprocess(os.getpid) != os.getpid()


def fail() -> None:
    raise ValueError("no such class")


def test_what_is_wrong_with_a_class_is_said() -> None:
    with pytest.raises(ConfigError, match="ValueError: no such class"), build.inspect_models_in_fork():
        registry._run_in_subprocess(fail)


def fail_to_read() -> None:
    raise ImportError("no library") from OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize(
    ("body", "said"),
    [
        (fail_to_read, "no library"),
        (lambda: os._exit(3), "status 768"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "status 9"),
    ],
)
def test_a_mishap_is_said_though_vllm_swallows_it(body, said):
    with pytest.raises(StartError, match=said), build.inspect_models_in_fork(), suppress(Exception):
        registry._run_in_subprocess(body)
