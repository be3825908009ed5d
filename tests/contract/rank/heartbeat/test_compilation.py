"""Compilation is reported on the heartbeat page. Each real compiler is tested if it is installed."""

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
def test_compilation_is_reported_and_stack_dumps_still_work(tmp_path, compiler):
    if find_spec(compiler.partition("_")[0]) is None:
        pytest.skip(f"{compiler} comes with vLLM's build for CUDA")
    environment = {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path), "CUTE_DSL_ARCH": "sm_90a"}
    environment |= {
        "FLASHINFER_CUBINS_REPOSITORY": str(tmp_path / "server"),
        "FLASHINFER_CUBIN_DIR": str(tmp_path / "cubins"),
        "FLASHINFER_NO_DOWNLOAD": "",
    }
    command = [sys.executable, "-m", "tests.contract.rank.heartbeat.compiling_rank", str(tmp_path), compiler]
    result = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | environment)
    assert result.returncode == 0, result.stderr[-3000:]
    assert json.loads(result.stdout.splitlines()[-1]) == [
        *("LOADING", "COMPILING", "LOADING", "progress"),
        *("DECODE", "COMPILING", "DECODE"),
    ]
    assert "most recent call first" in result.stderr


def test_hook_preserves_static_methods(monkeypatch):
    class Runtime:
        compile_many = staticmethod(list)

    monkeypatch.setitem(sys.modules, "library", SimpleNamespace(Runtime=Runtime))
    monkeypatch.setattr(compilation, "COMPILER_ENTRY_POINTS", ("library:Runtime.compile_many",))
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    reported = threading.Event()
    compilation.CompileMonitor(NullHeartbeatPage(), reported.set).install_hooks(serving=False)
    assert Runtime().compile_many("ab") == ["a", "b"]
    assert reported.is_set()


def test_missing_entry_point_is_only_logged(monkeypatch):
    monkeypatch.setitem(sys.modules, "library", SimpleNamespace(Runtime=object))
    monkeypatch.setattr(
        compilation, "COMPILER_ENTRY_POINTS", ("library:Runtime.compile_many", "library:Renamed.prepare")
    )
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    with capture_logs() as logs:
        compilation.CompileMonitor(NullHeartbeatPage(), int).install_hooks(serving=False)
    assert [(entry["event"], entry["compiler"]) for entry in logs] == [("compiler_hook_failed", "library")] * 2


@pytest.mark.parametrize(("max_s", "reported"), [(60, True), (0, False)])
def test_progress_is_reported_during_a_long_compilation(monkeypatch, max_s, reported):
    monkeypatch.setattr(compilation, "PROGRESS_INTERVAL_S", 0.01)
    monkeypatch.setattr(compilation, "MAX_COMPILE_TIME_S", max_s)
    monkeypatch.setattr(compilation, "enable_stack_dumps", lambda: None)
    progress = threading.Event()
    build = compilation.CompileMonitor(NullHeartbeatPage(), progress.set)._wrap_compile(
        "flashinfer", lambda: progress.wait(30 if reported else 0.2)
    )
    assert build() is reported
