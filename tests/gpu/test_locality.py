"""The address by which a rank looks its GPU up is one that the kernel knows."""

import os
from types import SimpleNamespace

import pytest
import torch
from structlog.testing import capture_logs

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]


@pytest.mark.skipif(not os.path.isdir("/sys/devices/system/node"), reason="this kernel shows no NUMA nodes")
def test_the_kernel_says_where_the_gpu_is():
    from elastic_daemon.process.resources import bind_threads
    from elastic_daemon.rank.process import bind_to_gpu_numa_node

    before = os.sched_getaffinity(0)
    try:
        with capture_logs() as said:
            bind_to_gpu_numa_node(torch.device("cuda", 0), SimpleNamespace(numa_bind=True))
        (line,) = said
        if line["event"] == "numa_bound":
            assert len(os.sched_getaffinity(0)) == line["processors"] < len(before)
        else:
            assert line["because"] == "no processor is nearer than another"
    finally:
        bind_threads(before)
