"""Classification of the errors that make a rank exit.

A GPU that is blamed stays out of service until an operator releases it. Errors that may have another cause (memory used
by other processes, an incompatible driver, files, the network) therefore never count as device faults.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from elastic_daemon.errors import ConfigError, ElasticError, WeightsChanged, iter_error_chain

DEVICE_ERROR_MARKERS: Final = ("CUDA error", "CUDA driver error", "CUBLAS_STATUS_", "CUDNN_STATUS_", "CUSPARSE_STATUS_")

NON_DEVICE_ERROR_MARKERS: Final = (
    "out of memory",
    "no kernel image is available",
    "driver version is insufficient",
    "newer driver",
    "driver on your system is too old",
    "found no nvidia driver",
    "cuda driver initialization failed",
    "incorrectly set up environment",
    "unsupported display driver",
    "forward compatibility",
    "provided ptx was compiled",
    "system not yet initialized",
    "no cuda-capable device is detected",
    "invalid device ordinal",
    "operation not permitted",
    "operation not supported",
    "cublas_status_alloc_failed",
    "cudnn_status_alloc_failed",
    "invalid access of peer gpu memory",
    "busy or unavailable",
    "mps client",
    "mps server",
    "not supported in the installed cuda driver",
    "jit compiler library not found",
    "invalid device function",
    "too many resources requested",
    "cublas_status_not_supported",
    "cublas_status_arch_mismatch",
)
"""Errors that all GPUs of the node would raise, or that come from another process or GPU (see "Error Handling" in the
CUDA Runtime API)."""


def is_device_fault(error: BaseException, *, in_probe: bool = False) -> bool:
    """Decide by the first device-related error in the chain. With `in_probe`, every error is device-related."""
    for cause in iter_error_chain(error):
        text = str(cause)
        if isinstance(cause, MemoryError | OSError) or type(cause).__name__ == "OutOfMemoryError":
            return False
        if in_probe or any(marker in text for marker in DEVICE_ERROR_MARKERS):
            return not any(marker in text.lower() for marker in NON_DEVICE_ERROR_MARKERS)
    return False


def is_weights_changed(error: BaseException) -> bool:
    """Return True if corrupted weights caused `error`. They are repaired, so the rank does not exit."""
    return any(isinstance(cause, WeightsChanged) for cause in iter_error_chain(error, include_suppressed=True))


def summarize_error(error: BaseException) -> str:
    """Return a one-line summary of an error, for events and logs."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    if not lines:
        return type(error).__name__
    message = " ".join(lines) if lines[0].endswith(":") else lines[0]  # after a colon, the details follow
    return f"{type(error).__name__}: {message}"[:500]


@dataclass(frozen=True)
class RankFailure:
    """The payload of a `RankFailed` event."""

    error: str
    by_device: bool
    refused: bool = False
    shard: int = 0

    @classmethod
    def from_exception(cls, error: Exception, by_device: bool) -> RankFailure:
        if isinstance(error, ElasticError):
            return cls(str(error), by_device, isinstance(error, ConfigError), error.shard)
        return cls(summarize_error(error), by_device)
