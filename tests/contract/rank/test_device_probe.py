"""The device probe, on CPU."""

import subprocess
import sys

import pytest
import torch

from elastic_daemon.errors import StartError
from elastic_daemon.rank.device_probe import probe_device

pytestmark = pytest.mark.contract

CPU = torch.device("cpu")


def test_healthy_device_passes() -> None:
    probe_device(CPU)


def test_single_wrong_product_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def flip(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
        product = left @ right
        product[17, 4] += 1
        return product

    monkeypatch.setattr(torch, "matmul", flip)
    with pytest.raises(StartError, match=r"\b1 of 65536\b"):
        probe_device(CPU)


def test_hung_device_kills_the_process() -> None:
    code = (
        "import time, torch\n"
        "from elastic_daemon.rank.device_probe import probe_device\n"
        "torch.matmul = lambda left, right: time.sleep(60)\n"
        "probe_device(torch.device('cpu'), timeout_s=0.2)\n"
    )
    result = subprocess.run([sys.executable, "-c", code], timeout=60, check=False)
    assert result.returncode == -14, "SIGALRM"
