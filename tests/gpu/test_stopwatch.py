"""A stopwatch times the device work after its start, but not the step that was already queued."""

import pytest
import torch

from elastic_daemon.rank.experts.respread import start_stopwatch

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]

CYCLES = 100_000_000


def test_stopwatch_excludes_queued_work():
    device = torch.device("cuda", 0)
    torch.cuda._sleep(1)  # the first launch of a kernel waits for all others
    total = start_stopwatch(device)
    torch.cuda._sleep(9 * CYCLES)
    last = start_stopwatch(device)
    torch.cuda._sleep(CYCLES)
    assert 0.01 < last() / total() < 0.5
