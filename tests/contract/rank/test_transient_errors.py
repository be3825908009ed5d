"""A temporary shortage on the node is not a configuration error, after which systemd would not restart the daemon."""

import builtins
import errno
import io
import os
import shutil
import socket
from types import SimpleNamespace

import httpx
import pytest
import torch
from huggingface_hub.errors import OfflineModeIsEnabled
from vllm.model_executor.models import registry

from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.rank.experts import initial_load, verify
from elastic_daemon.rank.lora import manager
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.transient_errors import is_transient
from tests.support.lora_adapters import write_adapter

pytestmark = pytest.mark.contract


def in_model_build(fail):
    with initial_load._wrap_model_errors():
        fail()


def in_forward_pass(fail):
    verify.verify_forward_pass("cpu", lambda _: fail())


def in_adapter_load(fail):
    with manager._wrap_adapter_errors(SimpleNamespace(name="one")):
        fail()


def raising(error, cause=None):
    def fail():
        raise error from cause

    return fail


@pytest.mark.parametrize("stage", [in_model_build, in_forward_pass, in_adapter_load])
@pytest.mark.parametrize(
    "fail",
    [
        lambda: torch.empty(1 << 60, dtype=torch.uint8),
        raising(MemoryError()),
        raising(RuntimeError("can't start new thread")),
        raising(ValueError("the compiler has failed"), OSError(errno.ENOSPC, "No space left on device")),
    ],
)
def test_shortage_is_not_a_config_error(stage, fail):
    with pytest.raises((RuntimeError, MemoryError, ValueError)) as raised:
        stage(fail)
    assert not isinstance(raised.value, ConfigError)


@pytest.mark.parametrize("stage", [in_forward_pass, in_adapter_load])
def test_missing_program_is_a_config_error(stage):
    with pytest.raises(ConfigError, match="ninja"):
        stage(raising(FileNotFoundError(errno.ENOENT, "No such file or directory", "ninja")))


def http_error(status):
    return httpx.HTTPStatusError("", request=None, response=httpx.Response(status))


@pytest.mark.parametrize(
    ("error", "transient"),
    [
        (ConnectionResetError(), True),
        (TimeoutError(), True),
        (ExceptionGroup("tasks", [ValueError(), ExceptionGroup("more", [ConnectionRefusedError()])]), True),
        (ExceptionGroup("tasks", [ValueError()]), False),
        (socket.gaierror(socket.EAI_AGAIN, "no answer"), True),
        (socket.gaierror(socket.EAI_NONAME, "no such name"), False),
        (http_error(503), True),
        (http_error(429), True),
        (http_error(404), False),
    ],
)
def test_network_errors_are_classified(error, transient):
    assert is_transient(error) is transient


def test_offline_mode_is_not_transient():
    assert not is_transient(OfflineModeIsEnabled("HF_HUB_OFFLINE is set"))


def test_refused_connection_is_transient():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(httpx.ConnectError) as raised:
            httpx.get(f"http://127.0.0.1:{closed.getsockname()[1]}", trust_env=False)
    assert is_transient(raised.value)


@pytest.mark.parametrize("name", ["model/config.json", "a/adapter_config.json", "a/adapter_model.safetensors"])
def test_read_error_is_a_start_error(monkeypatch, tmp_path, name):
    model, adapter = shutil.copytree(BUNDLED_MODEL, tmp_path / "model"), write_adapter(tmp_path / "a", 1)
    real_open = open

    def failing(path, *args, **kwargs):
        if str(path) == str(tmp_path / name):
            raise OSError(errno.EIO, "Input/output error")
        return real_open(path, *args, **kwargs)

    for module in (builtins, io):
        monkeypatch.setattr(module, "open", failing)
    with pytest.raises(StartError, match="Input/output error"):
        build_deployment(["--model", str(model), "--enable-lora", "--lora-modules", f"a={adapter}"], 2, 1, "cpu")


def test_failed_fork_for_model_inspection_is_a_start_error(monkeypatch, tmp_path):
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path))  # bypass both of vLLM's caches of inspected models
    monkeypatch.setattr(registry, "_try_inspect_model_cls", registry._try_inspect_model_cls.__wrapped__)
    monkeypatch.setattr(os, "fork", raising(OSError(errno.EAGAIN, "Resource temporarily unavailable")))
    with pytest.raises(StartError, match=r"Resource temporarily unavailable$"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")
