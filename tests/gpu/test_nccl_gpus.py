"""Real NCCL and a real driver, in a process whose node appears to have lost a GPU."""

import subprocess
import sys

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(180)]

RANK_PROGRAM = """
import os, torch
from elastic_daemon.vllm_compat import devices
from elastic_daemon.rank.distributed import nccl, nccl_gpus

os.environ.update(nccl.REQUIRED_NCCL_ENV, NCCL_DEBUG="INFO", CUDA_DEVICE_ORDER="PCI_BUS_ID")
nccl_gpus.initial_pci_addresses = lambda: ("00000000:00:00.0", *devices.initial_pci_addresses())
devices.shutdown_nvml()
for _ in range(2):
    assert nccl.warm_up_nccl(torch.device("cuda", 0)).wait(30)
"""


def test_communicator_is_created_with_a_placeholder_gpu():
    process = subprocess.run([sys.executable, "-c", RANK_PROGRAM], capture_output=True, text=True, check=False)
    output = process.stdout + process.stderr
    assert process.returncode == 0, output[-3000:]
    assert "nccl_gpus_shown" in output
    assert "nvmlDev" in output and "nvmlDev 0 " not in output
