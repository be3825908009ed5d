"""Why a process of a rank cannot go on.

Whether what ended a rank speaks against its GPU. Pure.

A GPU that is blamed is not used any more until an operator releases it. So everything that may have another cause has
one: memory that others use, a driver that does not fit, files, the network.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from elastic_daemon.errors import ConfigError, ElasticError, iter_error_chain

DEVICE_ERROR_MARKERS: Final = ("CUDA error", "CUDA driver error", "CUBLAS_STATUS_", "CUDNN_STATUS_", "CUSPARSE_STATUS_")
"""How torch tells what the device or its libraries said."""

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
"""What they say when all GPUs of the host would say the same, when others use this one, or when another one may be
broken (CUDA Runtime API, error handling)."""


def is_device_fault(error: BaseException, *, in_probe: bool = False) -> bool:
    """By the first of the errors in its chain that is about a device at all. `in_probe`: all of them are."""
    for one in iter_error_chain(error):
        text = str(one)
        if isinstance(one, MemoryError | OSError) or type(one).__name__ == "OutOfMemoryError":
            return False
        if in_probe or any(mark in text for mark in DEVICE_ERROR_MARKERS):
            return not any(mark in text.lower() for mark in NON_DEVICE_ERROR_MARKERS)
    return False


def summarize_error(error: BaseException) -> str:
    """What it says, for events and people."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    if not lines:
        return type(error).__name__
    said = " ".join(lines) if lines[0].endswith(":") else lines[0]  # what it announces counts too
    return f"{type(error).__name__}: {said}"[:500]


@dataclass(frozen=True)
class RankFailure:
    """What `RankFailed` tells the supervisor."""

    error: str
    by_device: bool
    refused: bool = False
    shard: int = 0

    @classmethod
    def from_exception(cls, error: Exception, by_device: bool) -> RankFailure:
        if isinstance(error, ElasticError):
            return cls(str(error), by_device, isinstance(error, ConfigError), error.shard)
        return cls(summarize_error(error), by_device)
