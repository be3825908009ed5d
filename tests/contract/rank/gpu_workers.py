"""Imports the GPU worker on a machine without a GPU."""

import importlib.util
import sys
from unittest.mock import MagicMock


def copy_of_gpu_worker(monkeypatch):
    """Return a private copy of the module, with the imports that CPU builds lack mocked. Tests may modify it."""
    monkeypatch.setitem(sys.modules, "elastic_daemon.rank.distributed.nccl", MagicMock(REQUIRED_NCCL_ENV={}))
    spec = importlib.util.find_spec("elastic_daemon.rank.worker.gpu")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
