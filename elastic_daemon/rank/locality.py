"""A process of a rank runs next to its GPU, if vLLM would have its workers do so."""

from __future__ import annotations

import os

import structlog
import torch
from vllm.config import ParallelConfig

from elastic_daemon.host import numa

log = structlog.get_logger(__name__)


def run_next_to(device: torch.device, config: ParallelConfig) -> None:
    """Before the GPU has a context, whose buffers in host memory lie where the process then runs.

    It is a matter of speed alone, and so never fails: the probe says what is wrong with a GPU.
    """
    if device.type != "cuda" or config.numa_bind is False:  # None: where it suits the host
        return
    try:
        gpu = torch.cuda.get_device_properties(device)
        address = f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
        found = numa.processors_for(address, os.sched_getaffinity(0), insist=bool(config.numa_bind))
        if not isinstance(found, str):
            numa.bind_threads(found)
            log.info("numa_bound", address=address, processors=len(found))
            return
    except (OSError, RuntimeError) as error:
        found = str(error)
    (log.warning if config.numa_bind else log.info)("numa_unbound", because=found)
