"""The program behind a worker node's client ports: a gateway with the head as its only upstream.

It connects to the hub, which passes the sockets to the front end. The nodes' key both encrypts that link and takes the
place of a gateway key.
"""

import os
import signal
import socket
import sys
from pathlib import Path
from typing import Final

import msgspec

from elastic_daemon.cluster.client_ports import STOP_SIGNAL, GatewayArguments
from elastic_daemon.gateway.config import GatewayConfig, Target
from elastic_daemon.gateway.process import run_gateway
from elastic_daemon.gateway.upstream_list import UpstreamList
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS
from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.settings.schema import FOREVER_S
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.wire.agent_messages import GATEWAY_SERVER_NAME
from elastic_daemon.wire.tls import load_client_context
from watchdog.system.linux import die_with_parent
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

MAX_WORKERS: Final = 4
CPUS_PER_WORKER: Final = 8


def main(arguments: GatewayArguments) -> int:
    die_with_parent(arguments.parent_pid)
    for signum in CONTROL_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    configure_logging()
    set_process_title("gateway")
    ports = arguments.config
    config = GatewayConfig(
        targets=(Target("https", *ports.head, server_name=GATEWAY_SERVER_NAME),),
        key="hosts-key",
        shutdown_timeout_s=FOREVER_S,  # the agent ends the drain
        max_body_bytes=arguments.max_body_bytes,
        max_memory_bytes=max(GatewayConfig.max_memory_bytes, 2 * arguments.max_body_bytes),
        tls=ports.tls,
        upstream_tls=load_client_context(Path(ports.hosts_key)),
        has_own_probes=False,
    )
    listeners = [socket.socket(fileno=fd) for fd in arguments.listen_fds]
    workers = min(MAX_WORKERS, max(1, len(os.sched_getaffinity(0)) // CPUS_PER_WORKER))
    notifier = SystemdNotifier(NotifyConfig.pop_from_env())  # the agent has removed the variables
    return run_gateway(config, UpstreamList(config), listeners, workers, notifier, {STOP_SIGNAL}, log_name="carrier")


if __name__ == "__main__":
    sys.exit(main(msgspec.json.decode(sys.argv[1], type=GatewayArguments)))
