"""The real NCCL and the real driver, in a process that is told of a GPU which the host has lost."""

import subprocess
import sys

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(180)]

RANK = """
import os, torch
from elastic_daemon.vllm_compat import devices as gpu_survey
from elastic_daemon.rank.distributed import nccl, nccl_gpus

os.environ.update(nccl.REQUIRED_NCCL_ENV, NCCL_DEBUG="INFO", CUDA_DEVICE_ORDER="PCI_BUS_ID")
nccl_gpus.initial_pci_addresses = lambda: ("00000000:00:00.0", *gpu_survey.initial_pci_addresses())
gpu_survey.shutdown_nvml()
for _ in range(2):
    assert nccl.warm_up_nccl(torch.device("cuda", 0)).wait(30)
"""


def test_a_communicator_is_made_with_a_stand_in_before_its_gpu():
    ended = subprocess.run([sys.executable, "-c", RANK], capture_output=True, text=True, check=False)
    said = ended.stdout + ended.stderr
    assert ended.returncode == 0, said[-3000:]
    assert "nccl_gpus_shown" in said
    assert "nvmlDev" in said and "nvmlDev 0 " not in said
