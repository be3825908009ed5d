"""Keeps the visible GPU busy, like a stray process.

It prints a line once it is running, and exits after the given number of seconds or when its parent exits.
"""

import itertools
import os
import sys
import time

import torch

MATRIX_SIZE = 8192
"""One product takes 1.5 ms on an H100, about a time slice, so another one is always waiting."""

IN_FLIGHT = 4


def main() -> None:
    deadline, parent = time.monotonic() + float(sys.argv[1]), os.getppid()
    left, right = (torch.rand(MATRIX_SIZE, MATRIX_SIZE, dtype=torch.bfloat16, device="cuda") for _ in range(2))
    product = torch.empty_like(left)
    torch.mm(left, right, out=product)
    torch.cuda.synchronize()
    print("burning", flush=True)
    events = itertools.cycle([torch.cuda.Event() for _ in range(IN_FLIGHT)])
    while time.monotonic() < deadline and os.getppid() == parent:
        event = next(events)
        event.synchronize()
        torch.mm(left, right, out=product)
        event.record()


if __name__ == "__main__":
    main()
