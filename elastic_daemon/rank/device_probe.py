"""A memory and matmul test that a rank runs on its device at startup."""

import contextlib
import signal
import time
from collections.abc import Iterator

import structlog
import torch

from elastic_daemon.errors import StartError

log = structlog.get_logger(__name__)

MATRIX_SIZE = 256  # with entries up to 6, all sums stay below 2^24, so float32 and TF32 are exact
PATTERN_BYTES = 8 << 20
PROBE_TIMEOUT_S = 20.0  # includes creating the CUDA context, which takes seconds on a busy node


def probe_device(device: torch.device, timeout_s: float = PROBE_TIMEOUT_S) -> None:
    """Raise StartError if the device returns a wrong result. Kill the process if it takes longer than `timeout_s`."""
    started = time.monotonic()
    with kill_on_timeout(timeout_s):
        _check_memory(device)
        _check_matmul(device)
    log.info("device_probed", device=str(device), seconds=round(time.monotonic() - started, 4))


@contextlib.contextmanager
def kill_on_timeout(timeout_s: float = PROBE_TIMEOUT_S) -> Iterator[None]:
    """Let SIGALRM kill the process after `timeout_s`. No Python handler could run while a driver call hangs."""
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
            raise StartError(f"{device} failed the memory test: {wrong} of {PATTERN_BYTES} bytes differ")


def _check_matmul(device: torch.device) -> None:
    index = torch.arange(MATRIX_SIZE * MATRIX_SIZE, dtype=torch.float64).reshape(MATRIX_SIZE, MATRIX_SIZE)
    left, right = index % 7, (index * 3 + 1) % 5
    expected = left @ right  # also exact, but computed by different instructions
    product = torch.matmul(left.to(device, torch.float32), right.to(device, torch.float32)).to("cpu", torch.float64)
    if wrong := int((product != expected).sum()):
        raise StartError(f"{device} failed the matmul test: {wrong} of {MATRIX_SIZE * MATRIX_SIZE} products differ")
