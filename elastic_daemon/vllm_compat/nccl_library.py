"""The NCCL library that torch has loaded, which the daemon's groups use even if vLLM loads another."""

import ctypes
import os
from typing import Any

TORCH_CUDA_LIBRARY = "libtorch_cuda.so"


def get_nccl_function(name: str) -> Any:
    """Raises OSError if torch has not loaded its CUDA library, and AttributeError if the function is missing."""
    return getattr(ctypes.CDLL(TORCH_CUDA_LIBRARY, mode=os.RTLD_NOLOAD | os.RTLD_NOW), name)


def get_nccl_version() -> str:
    """Ask the library, because torch reports the version that it was compiled with."""
    code = ctypes.c_int()
    get_nccl_function("ncclGetVersion")(ctypes.byref(code))
    return f"{code.value // 10000}.{code.value // 100 % 100}.{code.value % 100}"
