"""A rank that compiles says so on its page. Each of the real compilers is tried where it is installed."""

import json
import os
import subprocess
import sys
import threading
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from elastic_daemon.rank.heartbeat import compilation
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage

pytestmark = pytest.mark.contract


@pytest.mark.parametrize(
    "compiler",
    [
        "torch",
        pytest.param("triton", marks=pytest.mark.newer_vllm),
        "cutlass",
        "flashinfer",
        "flashinfer_download",
        "humming",
    ],
)
@pytest.mark.slow
@pytest.mark.ci
def test_it_is_announced_and_stacks_are_still_shown(tmp_path, compiler):
    if find_spec(compiler.partition("_")[0]) is None:
        pytest.skip(f"{compiler} comes with vLLM's build for CUDA")
    environment = {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path), "CUTE_DSL_ARCH": "sm_90a"}
    environment |= {
        "FLASHINFER_CUBINS_REPOSITORY": str(tmp_path / "server"),
        "FLASHINFER_CUBIN_DIR": str(tmp_path / "cubins"),
        "FLASHINFER_NO_DOWNLOAD": "",
    }
    command = [sys.executable, "-m", "tests.contract.rank.heartbeat.compiling_rank", str(tmp_path), compiler]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | environment)
    assert ended.returncode == 0, ended.stderr[-3000:]
    assert json.loads(ended.stdout.splitlines()[-1]) == [
        *("LOADING", "COMPILING", "LOADING", "progress"),
        *("DECODE", "COMPILING", "DECODE"),
    ]
    assert "most recent call first" in ended.stderr


def test_a_static_method_stays_one(monkeypatch):
    class Runtime:
        compile_many = staticmethod(list)

    monkeypatch.setitem(sys.modules, "library", SimpleNamespace(Runtime=Runtime))
    monkeypatch.setattr(compilation, "COMPILER_ENTRY_POINTS", ("library:Runtime.compile_many",))
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    told = threading.Event()
    compilation.CompileMonitor(NullHeartbeatPage(), told.set).install_hooks(serving=False)
    assert Runtime().compile_many("ab") == ["a", "b"]
    assert told.is_set()


def test_a_compiler_of_another_version_is_only_logged(monkeypatch):
    monkeypatch.setitem(sys.modules, "library", SimpleNamespace(Runtime=object))
    monkeypatch.setattr(
        compilation, "COMPILER_ENTRY_POINTS", ("library:Runtime.compile_many", "library:Renamed.prepare")
    )
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    with capture_logs() as logs:
        compilation.CompileMonitor(NullHeartbeatPage(), int).install_hooks(serving=False)
    assert [(line["event"], line["compiler"]) for line in logs] == [("compiler_not_watched", "library")] * 2


@pytest.mark.parametrize(("longest_s", "told"), [(60, True), (0, False)])
def test_a_start_gets_on_while_one_kernel_is_built_or_waited_for(monkeypatch, longest_s, told):
    monkeypatch.setattr(compilation, "PROGRESS_INTERVAL_S", 0.01)
    monkeypatch.setattr(compilation, "MAX_COMPILE_TIME_S", longest_s)
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    heard = threading.Event()
    build = compilation.CompileMonitor(NullHeartbeatPage(), heard.set)._wrap_compile(
        "flashinfer", lambda: heard.wait(30 if told else 0.2)
    )
    assert build() is told
