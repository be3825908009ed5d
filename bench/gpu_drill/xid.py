"""Causes Xid 31, a page fault, by writing to an unmapped address. Other processes on the GPU are not affected.

It prints "ready" once it has initialized the first visible GPU, and faults when it reads a line from stdin. The exit
status is 0 if CUDA reported the error, and 1 otherwise.
"""

import sys

import torch
import triton
import triton.language as tl

UNMAPPED_ADDRESS = 1 << 45


@triton.jit
def _store(address):  # type: ignore[no-untyped-def]
    tl.store(address.to(tl.pointer_type(tl.int32)), 1)


def main() -> int:
    mapped = torch.zeros(1, dtype=torch.int32, device="cuda")
    _store[(1,)](mapped.data_ptr())
    torch.cuda.synchronize()
    print("ready", flush=True)
    sys.stdin.readline()
    try:
        _store[(1,)](UNMAPPED_ADDRESS)
        torch.cuda.synchronize()
    except RuntimeError:
        return 0
    return 1


if __name__ == "__main__":
    sys.exit(main())
