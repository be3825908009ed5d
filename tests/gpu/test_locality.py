"""The PCI address that a rank uses to find its GPU's NUMA node exists in sysfs."""

import os
from types import SimpleNamespace

import pytest
import torch
from structlog.testing import capture_logs

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]


@pytest.mark.skipif(not os.path.isdir("/sys/devices/system/node"), reason="this kernel shows no NUMA nodes")
def test_gpu_numa_node_is_found():
    from elastic_daemon.node.resources import bind_threads
    from elastic_daemon.rank.process import bind_to_gpu_numa_node

    before = os.sched_getaffinity(0)
    try:
        with capture_logs() as logs:
            bind_to_gpu_numa_node(torch.device("cuda", 0), SimpleNamespace(numa_bind=True))
        (entry,) = logs
        if entry["event"] == "numa_bound":
            assert len(os.sched_getaffinity(0)) == entry["processors"] < len(before)
        else:
            assert entry["event"] == "numa_unbound" and "local to the GPU" in entry["because"]
    finally:
        bind_threads(before)
