"""Warnings about interconnects that NCCL ignores or should not use, on a fake root directory."""

import ctypes.util
import resource

import pytest
from structlog.testing import capture_logs

from elastic_daemon.node.network import find_unused_fabrics, warn_if_nvls_enabled
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS, child_environment

CARDS = ("sys/class/infiniband_verbs/uverbs0", "sys/class/infiniband_verbs/uverbs1")
DEVICE, CHANNEL = "dev/infiniband/uverbs1", "dev/nvidia-caps-imex-channels/channel0"


@pytest.mark.parametrize(
    ("files", "library", "variables", "expected"),
    [
        ((), None, {}, None),
        ((*CARDS, DEVICE), "libibverbs.so.1", {}, None),
        (CARDS, "libibverbs.so.1", {}, "/dev/infiniband"),
        ((*CARDS, DEVICE), None, {}, "libibverbs"),
        (CARDS, None, {"NCCL_IB_DISABLE": "1"}, None),
        ((CHANNEL,), None, {}, "NCCL_CUMEM_ENABLE=1"),
        ((CHANNEL,), None, {"NCCL_CUMEM_ENABLE": "1"}, None),
        ((CHANNEL,), None, {"NCCL_MNNVL_ENABLE": "0"}, None),
    ],
)
def test_only_present_and_enabled_fabrics_are_reported(tmp_path, monkeypatch, files, library, variables, expected):
    monkeypatch.setattr(ctypes.util, "find_library", lambda _: library)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    for name in files:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    unused = list(find_unused_fabrics(CHILD_ENV_DEFAULTS | variables, tmp_path))
    assert [expected in warning for warning in unused] == ([True] if expected else [])


@pytest.mark.parametrize(("value", "warned"), [(None, False), ("0", False), ("1", True), ("2", True)])
def test_nvls_is_off_by_default_and_warns_if_enabled(monkeypatch, value, warned):
    monkeypatch.delenv("NCCL_NVLS_ENABLE", raising=False)
    if value is not None:
        monkeypatch.setenv("NCCL_NVLS_ENABLE", value)
    monkeypatch.setenv("NCCL_NVLS_ENABLE", child_environment()["NCCL_NVLS_ENABLE"])
    with capture_logs() as logs:
        warn_if_nvls_enabled()
    assert [entry["event"] for entry in logs] == ["recovery_may_hang"] * warned


@pytest.mark.parametrize(
    ("limit", "capabilities", "warned"), [(8 << 20, 0, True), (8 << 20, 1 << 14, False), (8 << 30, 0, False)]
)
def test_rdma_requires_lockable_memory(tmp_path, monkeypatch, limit, capabilities, warned):
    monkeypatch.setattr(ctypes.util, "find_library", lambda _: "libibverbs.so.1")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    for name in (*CARDS, DEVICE, "proc/self/status"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"CapEff:\t{capabilities:016x}\n")
    assert ["8192 KiB" in warning for warning in find_unused_fabrics({}, tmp_path)] == [True] * warned
