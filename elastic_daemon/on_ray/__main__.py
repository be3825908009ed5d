"""The process beside a daemon that starts agents on nodes of a Ray cluster. The keeper starts it again if it ends."""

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
    """`on_ray KEEPER FIRST KEY DEVICE RANKS HOSTS [WATCHDOG_FLAG ...]`."""
    parent, first, key, device, ranks, hosts, *flags = sys.argv[1:]
    die_with_parent(int(parent))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the order to reload may be sent to all processes
    set_process_title("agents on Ray")
    configure_logging()
    why = "it has ended on this node"
    try:
        AgentPool(AgentPoolConfig(first, Path(key), Device(device), int(ranks), int(hosts), tuple(flags))).run()
    except RayError as error:
        why = str(error)
    structlog.get_logger(__name__).warning("ray_lost", reason=why)
    os._exit(1)  # Ray's library would say goodbye to a cluster that is not there


if __name__ == "__main__":
    main()
