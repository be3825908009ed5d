"""Which failures to create a `NodeDisabler` are retried. The driver and device are mocks."""

import enum
import importlib.util
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from structlog.testing import capture_logs

Result = enum.Enum("Result", "CUDA_SUCCESS CUDA_ERROR_OUT_OF_MEMORY CUDA_ERROR_INVALID_PTX")
DEVICE = "cuda:0"


@pytest.fixture
def nodes(monkeypatch):
    """A private copy of the module, with empty caches."""
    driver = MagicMock(CUresult=Result)
    for name in ("cuCtxGetCurrent", "cuModuleLoadData", "cuModuleGetFunction"):
        setattr(driver, name, MagicMock(__name__=name, return_value=(Result.CUDA_SUCCESS, object())))
    driver.cuCtxSetCurrent.return_value = driver.cuLaunchKernel.return_value = (Result.CUDA_SUCCESS,)
    spec = importlib.util.find_spec("elastic_daemon.rank.distributed.graph_nodes")
    module = importlib.util.module_from_spec(spec)
    with monkeypatch.context() as importing:
        importing.setitem(sys.modules, "cuda.bindings", SimpleNamespace(driver=driver))
        importing.setitem(sys.modules, "torch", MagicMock())
        spec.loader.exec_module(module)
    return module


def test_out_of_memory_is_retried(nodes):
    load = nodes.driver.cuModuleLoadData
    load.side_effect = [(Result.CUDA_ERROR_OUT_OF_MEMORY, None), load.return_value]
    assert nodes.get_node_disabler(DEVICE) is None
    assert (disabler := nodes.get_node_disabler(DEVICE)) is not None
    assert nodes.get_node_disabler(DEVICE) is disabler


def test_retry_does_not_recompile(nodes):
    nodes.torch.tensor().pin_memory.side_effect = [RuntimeError("CUDA error: out of memory"), MagicMock()]
    assert nodes.get_node_disabler(DEVICE) is None
    assert nodes.get_node_disabler(DEVICE) is not None
    assert nodes.driver.cuModuleLoadData.call_count == 1


def test_unsupported_driver_is_not_retried(nodes):
    nodes.driver.cuModuleLoadData.return_value = (Result.CUDA_ERROR_INVALID_PTX, None)
    with capture_logs() as logs:
        assert [nodes.get_node_disabler(DEVICE) for _ in range(3)] == [None] * 3
    assert nodes.driver.cuModuleLoadData.call_count == 1
    assert [(entry["event"], entry["final"]) for entry in logs] == [("fences_wait_for_graphs", True)]
