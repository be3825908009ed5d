"""Print this node's GPUs as JSON lines: `python -m watchdog.gpu_list`.

    {"count": 8}
    {"index": 0, "uuid": "GPU-…", "slot": "00000000:01:00.0"}    slot is null if NVML does not report it
    {"index": 3, "error": "GPU is lost"}

This is for processes that must not call the driver themselves. Each GPU is printed as soon as it responds, so a hung
GPU hides no other, and the caller can use the output received by its deadline. If NVML as a whole fails, the error
goes to stderr and the exit status is 3.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from typing import Any

import pynvml as nv

from watchdog.nvml.driver import get_pci_bus_id, to_str


def print_record(**fields: Any) -> None:
    os.write(1, json.dumps(fields).encode() + b"\n")  # a single write, because threads share the pipe


def report_gpu(index: int) -> None:
    try:
        handle = nv.nvmlDeviceGetHandleByIndex(index)
        uuid = to_str(nv.nvmlDeviceGetUUID(handle))
    except nv.NVMLError as error:
        return print_record(index=index, error=str(error))
    print_record(index=index, uuid=uuid, slot=get_pci_bus_id(handle))


def main() -> int:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all of the service's processes
    try:
        nv.nvmlInit()
        count = nv.nvmlDeviceGetCount()
    except nv.NVMLError as error:
        print(f"NVML: {error}", file=sys.stderr)
        return 3
    print_record(count=count)
    # NVML is thread-safe, and a hung daemon thread does not prevent this process from exiting.
    threads = [threading.Thread(target=report_gpu, args=(index,), daemon=True) for index in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return 0


if __name__ == "__main__":
    sys.exit(main())
