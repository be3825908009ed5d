"""What a host lacks for a moment is no fault of the model: systemd would never start the daemon again."""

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
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.transient_errors import is_transient
from tests.support.lora_adapters import write_adapter

pytestmark = pytest.mark.contract


def building(fail):
    with initial_load._wrap_model_errors():
        fail()


def stepping(fail):
    verify.verify_forward_pass("cpu", lambda _: fail())


def adapting(fail):
    with manager._wrap_adapter_errors(SimpleNamespace(name="one")):
        fail()


def raising(error, cause=None):
    def fail():
        raise error from cause

    return fail


@pytest.mark.parametrize("part", [building, stepping, adapting])
@pytest.mark.parametrize(
    "fail",
    [
        lambda: torch.empty(1 << 60, dtype=torch.uint8),
        raising(MemoryError()),
        raising(RuntimeError("can't start new thread")),
        raising(ValueError("the compiler has failed"), OSError(errno.ENOSPC, "No space left on device")),
    ],
)
def test_a_shortage_is_no_wrong_setting(part, fail):
    with pytest.raises((RuntimeError, MemoryError, ValueError)) as raised:
        part(fail)
    assert not isinstance(raised.value, ConfigError)


@pytest.mark.parametrize("part", [stepping, adapting])
def test_what_is_missing_stays_missing(part):
    with pytest.raises(ConfigError, match="ninja"):
        part(raising(FileNotFoundError(errno.ENOENT, "No such file or directory", "ninja")))


def answered(status):
    return httpx.HTTPStatusError("", request=None, response=httpx.Response(status))


@pytest.mark.parametrize(
    ("error", "passes"),
    [
        (ConnectionResetError(), True),
        (TimeoutError(), True),
        (ExceptionGroup("tasks", [ValueError(), ExceptionGroup("more", [ConnectionRefusedError()])]), True),
        (ExceptionGroup("tasks", [ValueError()]), False),
        (socket.gaierror(socket.EAI_AGAIN, "no answer"), True),
        (socket.gaierror(socket.EAI_NONAME, "no such name"), False),
        (answered(503), True),
        (answered(429), True),
        (answered(404), False),
    ],
)
def test_trouble_with_another_server(error, passes):
    assert is_transient(error) is passes


def test_a_hub_that_is_switched_off_stays_away():
    assert not is_transient(OfflineModeIsEnabled("HF_HUB_OFFLINE is set"))


def test_a_server_that_is_not_up_yet():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(httpx.ConnectError) as raised:
            httpx.get(f"http://127.0.0.1:{closed.getsockname()[1]}", trust_env=False)
    assert is_transient(raised.value)


@pytest.mark.parametrize("name", ["model/config.json", "a/adapter_config.json", "a/adapter_model.safetensors"])
def test_a_disk_that_fails_to_read(monkeypatch, tmp_path, name):
    model, adapter = shutil.copytree(BUNDLED_MODEL, tmp_path / "model"), write_adapter(tmp_path / "a", 1)
    sound = open

    def failing(path, *more, **named):
        if str(path) == str(tmp_path / name):
            raise OSError(errno.EIO, "Input/output error")
        return sound(path, *more, **named)

    for module in (builtins, io):
        monkeypatch.setattr(module, "open", failing)
    with pytest.raises(StartError, match="Input/output error"):
        build_deployment(["--model", str(model), "--enable-lora", "--lora-modules", f"a={adapter}"], 2, 1, "cpu")


def test_no_process_to_look_at_the_model(monkeypatch, tmp_path):
    monkeypatch.setenv("VLLM_CACHE_ROOT", str(tmp_path))  # where vLLM would find what it saw before
    monkeypatch.setattr(registry, "_try_inspect_model_cls", registry._try_inspect_model_cls.__wrapped__)  # likewise
    monkeypatch.setattr(os, "fork", raising(OSError(errno.EAGAIN, "Resource temporarily unavailable")))
    with pytest.raises(StartError, match=r"cannot look at the model now: .* Resource temporarily unavailable$"):
        build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")
