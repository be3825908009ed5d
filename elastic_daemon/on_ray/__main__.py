"""The sidecar process that runs the agent pool. The master process restarts it if it exits."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import NoReturn

import structlog
from ray.exceptions import RayError

from elastic_daemon.on_ray.agent_pool import AgentPool, AgentPoolConfig
from elastic_daemon.process.startup import set_process_title
from elastic_daemon.settings.schema import Device
from elastic_daemon.telemetry.logs import configure_logging
from watchdog.system.linux import die_with_parent


def main() -> NoReturn:
    """Arguments: `MASTER_PID HEAD_ADDRESS KEY DEVICE RANKS_PER_NODE WORKER_NODES [WATCHDOG_FLAG ...]`."""
    master_pid, head_address, key, device, ranks, nodes, *flags = sys.argv[1:]
    die_with_parent(int(master_pid))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all processes
    set_process_title("agents on Ray")
    configure_logging()
    reason = "Ray has stopped on this node"
    try:
        AgentPool(AgentPoolConfig(head_address, Path(key), Device(device), int(ranks), int(nodes), tuple(flags))).run()
    except RayError as error:
        reason = str(error)
    structlog.get_logger(__name__).warning("ray_lost", reason=reason)
    os._exit(1)  # Ray's exit handlers would try to contact the dead cluster


if __name__ == "__main__":
    main()
