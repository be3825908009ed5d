"""Which errors are blamed on the GPU. The messages are those of CUDA and torch."""

import errno

import pytest
import torch

from elastic_daemon.rank.errors import is_device_fault, summarize_error
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError


def wrapped(error: Exception) -> Exception:
    try:
        try:
            raise error
        except Exception as cause:
            raise RuntimeError("Engine core initialization failed") from cause
    except RuntimeError as outer:
        return outer


@pytest.mark.parametrize(
    "error",
    [
        torch.AcceleratorError("CUDA error: an illegal memory access was encountered\nCompile with TORCH_USE_CUDA_DSA"),
        torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered"),
        RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm(...)`"),
        RuntimeError("CUDA driver error: unknown error"),
    ],
    ids=str,
)
def test_device_errors_are_device_faults(error: Exception) -> None:
    assert is_device_fault(error)
    assert is_device_fault(wrapped(error))


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 MiB."),
        torch.AcceleratorError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
        torch.AcceleratorError("CUDA error: no kernel image is available for execution on the device"),
        torch.AcceleratorError("CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"),
        RuntimeError("CUDA error: system has unsupported display driver / cuda driver combination"),
        RuntimeError("CUDA error: system not yet initialized"),
        CheckpointChangedError("the checkpoint cannot be read: /srv/m: No such file or directory"),
        OSError(errno.ENOSPC, "No space left on device"),
        MemoryError(),
        ValueError("No available memory for the cache blocks"),
        IndexError("list index out of range"),
    ],
    ids=str,
)
def test_errors_with_other_causes_are_not_device_faults(error: Exception) -> None:
    assert not is_device_fault(error)
    assert not is_device_fault(wrapped(error))


@pytest.mark.parametrize(
    ("text", "blamed"),
    [
        ("cuda:0 failed the matmul test: 3 of 65536 products differ", True),
        ("No CUDA GPUs are available", True),
        ("CUDA error: unspecified launch failure", True),
        ("CUDA error: out of memory", False),
        ("CUDA error: CUDA-capable device(s) is/are busy or unavailable", False),
        ("CUDA error: PTX JIT compiler library not found", False),
        ("CUDA error: CUBLAS_STATUS_ARCH_MISMATCH when calling cublasGemmEx", False),
        ("Unexpected error from cudaGetDeviceCount(). Error 802: system not yet initialized", False),
        ("Error 803: system has unsupported display driver / cuda driver combination", False),
        ("CUDA driver initialization failed, you might not have a CUDA gpu.", False),
        ("CUDA unknown error - this may be due to an incorrectly set up environment, e.g. changing env", False),
    ],
)
def test_node_wide_probe_errors_are_not_device_faults(text, blamed):
    """For example, the fabric manager is down, or another GPU keeps CUDA from initializing."""
    assert is_device_fault(RuntimeError(text), in_probe=True) == blamed


def test_summarize_error() -> None:
    assert summarize_error(RuntimeError("\n  CUDA error: unknown error\nCompile with …")) == (
        "RuntimeError: CUDA error: unknown error"
    )
    assert summarize_error(MemoryError()) == "MemoryError"
    assert len(summarize_error(ValueError("x" * 9999))) == 500
