"""Which failures to make the switch of graph nodes a rank remembers. Driver and device are stand-ins."""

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
    """A copy of the module that remembers nothing yet."""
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


def test_a_driver_without_memory_is_asked_again(nodes):
    load = nodes.driver.cuModuleLoadData
    load.side_effect = [(Result.CUDA_ERROR_OUT_OF_MEMORY, None), load.return_value]
    assert nodes.get_node_disabler(DEVICE) is None
    assert (switch := nodes.get_node_disabler(DEVICE)) is not None
    assert nodes.get_node_disabler(DEVICE) is switch


def test_another_attempt_compiles_nothing_twice(nodes):
    nodes.torch.tensor().pin_memory.side_effect = [RuntimeError("CUDA error: out of memory"), MagicMock()]
    assert nodes.get_node_disabler(DEVICE) is None
    assert nodes.get_node_disabler(DEVICE) is not None
    assert nodes.driver.cuModuleLoadData.call_count == 1


def test_a_driver_that_cannot_do_it_is_asked_once(nodes):
    nodes.driver.cuModuleLoadData.return_value = (Result.CUDA_ERROR_INVALID_PTX, None)
    with capture_logs() as logs:
        assert [nodes.get_node_disabler(DEVICE) for _ in range(3)] == [None] * 3
    assert nodes.driver.cuModuleLoadData.call_count == 1
    assert [(line["event"], line["final"]) for line in logs] == [("fences_wait_for_graphs", True)]
