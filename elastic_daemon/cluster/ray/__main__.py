"""The sidecar process that runs the agent pool. The master process restarts it if it exits."""

import os
import signal
import sys
from typing import NoReturn

import structlog
from ray.exceptions import RayError

from elastic_daemon.cluster.ray.agent_pool import AgentPool
from elastic_daemon.cluster.ray.sidecar import AgentPoolConfig
from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.telemetry.logs import configure_logging
from watchdog.system.linux import die_with_parent


def main() -> NoReturn:
    """Arguments: `MASTER_PID CONFIG`."""
    master_pid, config = sys.argv[1:]
    die_with_parent(int(master_pid))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all processes
    set_process_title("agents on Ray")
    configure_logging()
    reason = "Ray has stopped on this node"
    try:
        AgentPool(AgentPoolConfig.model_validate_json(config), int(master_pid)).run()
    except RayError as error:
        reason = str(error)
    structlog.get_logger(__name__).warning("ray_lost", reason=reason)
    os._exit(1)  # Ray's exit handlers would try to contact the dead cluster


if __name__ == "__main__":
    main()
