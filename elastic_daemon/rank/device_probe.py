"""Whether a device computes what it should, before a rank trusts it: allocate, compute, compare."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable, Iterator

import structlog
import torch

from elastic_daemon.errors import StartError

log = structlog.get_logger(__name__)

MATRIX_SIZE = 256
"""Of the square matrices. Entries up to 6 keep every sum below 2^24, so that float32 (and TF32) is exact."""

PATTERN_BYTES = 8 << 20
PROBE_TIMEOUT_S = 20.0
"""The first use of a GPU makes its context, which takes seconds on a busy host."""

MatmulFn = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


def probe_device(device: torch.device, matmul: MatmulFn = torch.matmul, timeout_s: float = PROBE_TIMEOUT_S) -> None:
    """Raises StartError when a result is wrong, and ends the process when none comes within `timeout_s`."""
    started = time.monotonic()
    with kill_on_timeout(timeout_s):
        _check_memory(device)
        _check_matmul(device, matmul)
    log.info("device_probed", device=str(device), seconds=round(time.monotonic() - started, 4))


@contextlib.contextmanager
def kill_on_timeout(timeout_s: float = PROBE_TIMEOUT_S) -> Iterator[None]:
    """SIGALRM ends the process after so long: a call into a driver that hangs returns to nobody who could raise."""
    previous = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, timeout_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


def _check_memory(device: torch.device) -> None:
    for value in (0x55, 0xAA):
        written = torch.full((PATTERN_BYTES,), value, dtype=torch.uint8, device=device)
        if wrong := int(torch.count_nonzero(written != value)):
            raise StartError(f"{device} does not hold what is written to it: {wrong} of {PATTERN_BYTES} bytes differ")


def _check_matmul(device: torch.device, matmul: MatmulFn) -> None:
    index = torch.arange(MATRIX_SIZE * MATRIX_SIZE, dtype=torch.float64).reshape(MATRIX_SIZE, MATRIX_SIZE)
    left, right = index % 7, (index * 3 + 1) % 5
    expected = left @ right  # float64 on the host: exact too, by other instructions
    product = matmul(left.to(device, torch.float32), right.to(device, torch.float32)).to("cpu", torch.float64)
    if wrong := int((product != expected).sum()):
        raise StartError(f"{device} computes wrongly: {wrong} of {MATRIX_SIZE * MATRIX_SIZE} products differ")
