"""vLLM inspects model classes in a fork."""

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


def test_inspection_starts_no_interpreter(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path))  # An empty inspection cache.
    monkeypatch.setattr(registry, "_SUBPROCESS_COMMAND", ["false"])
    model = registry.ModelRegistry.models["Qwen3MoeForCausalLM"]
    with build.inspect_models_in_fork():
        info = model.inspect_model_cls()
    assert info.architecture == "Qwen3MoeForCausalLM"
    assert list(tmp_path.rglob("*.json"))  # The result is cached.


def test_inspection_runs_in_another_process() -> None:
    with build.inspect_models_in_fork():
        assert registry._run_in_subprocess(os.getpid) != os.getpid()


def fail() -> None:
    raise ValueError("no such class")


def test_error_of_a_model_class_is_reported() -> None:
    with pytest.raises(ConfigError, match="ValueError: no such class"), build.inspect_models_in_fork():
        registry._run_in_subprocess(fail)


def fail_to_read() -> None:
    raise ImportError("no library") from OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize(
    ("fn", "pattern"),
    [
        (fail_to_read, "no library"),
        (lambda: os._exit(3), "exited with 3"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "SIGKILL"),
    ],
)
def test_fork_failure_is_raised_although_vllm_swallows_it(fn, pattern):
    with pytest.raises(StartError, match=pattern), build.inspect_models_in_fork(), suppress(Exception):
        registry._run_in_subprocess(fn)
