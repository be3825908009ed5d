"""The worker for GPUs, where there is none."""

import importlib.util
import sys
from unittest.mock import MagicMock


def copy_of_gpu_worker(monkeypatch):
    """Of the module, since builds for CPUs lack what it imports. A test may change it at will."""
    monkeypatch.setitem(sys.modules, "elastic_daemon.rank.distributed.nccl", MagicMock(REQUIRED_NCCL_ENV={}))
    spec = importlib.util.find_spec("elastic_daemon.rank.worker.gpu")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
