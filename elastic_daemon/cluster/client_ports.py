"""The client ports of a worker node, which a gateway serves from the head (`gateway/worker_node.py`).

The ports refuse connections while the head node is unreachable, so that a load balancer sends requests elsewhere. The
gateway that had them keeps its connections, whose requests continue on the next head.
"""

import asyncio
import contextlib
import os
import signal
import ssl
import subprocess
import sys
import time
from typing import Final

import msgspec
import structlog

from elastic_daemon.api.listeners import bind_listener, is_loopback
from elastic_daemon.errors import StartError
from elastic_daemon.node.processes.exit_status import log_child_event
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.agent_messages import ClientPolicy
from watchdog.system.child import Child, NotStarted, RestartPolicy, Started

log = structlog.get_logger(__name__)

RESTART_POLICY: Final = RestartPolicy(backoff_s=(0.0, 0.5, 2.0), window_s=30.0, spawn_retry_s=0.1)
POLL_INTERVAL_S: Final = 0.05
EXIT_TIMEOUT_S: Final = 8.0  # for the gateways, after the drain timeout
STOP_SIGNAL: Final = signal.SIGUSR1
"""Not SIGTERM, which a job scheduler may send to every process while the agent still needs its ports."""


class PortsConfig(msgspec.Struct, frozen=True):
    """`head` is the address of the head node's `--hosts-listen`."""

    host: str
    ports: tuple[int, ...]
    tls: TlsConfig | None
    head: tuple[str, int]
    hosts_key: str
    drain_timeout_s: float


class GatewayArguments(msgspec.Struct, frozen=True):
    config: PortsConfig
    max_body_bytes: int
    listen_fds: tuple[int, ...]
    parent_pid: int


def find_refusal(policy: ClientPolicy, config: PortsConfig) -> tuple[str, str] | None:
    """Return the reason and the remedy if these ports would be less protected than the head's own."""
    tls = config.tls
    if policy.is_loopback and not (is_loopback(config.host) and is_loopback(config.head[0])):
        return "the head node listens only on loopback", "give the head node a --host that other nodes can reach"
    if policy.requires_tls and tls is None:
        return "the head node serves HTTPS", "give this node --ssl-certfile too"
    if policy.requires_client_certs and (tls is None or tls.cert_reqs != ssl.CERT_REQUIRED):
        return "the head node requires client certificates", "give this node --ssl-ca-certs and --ssl-cert-reqs 2 too"
    return None


class ClientPorts:
    def __init__(self, config: PortsConfig) -> None:
        self._config = config
        self._policy: ClientPolicy | None = None
        self._gateway: Child[subprocess.Popen[bytes]] | None = None
        self._draining: list[Child[subprocess.Popen[bytes]]] = []
        self._is_failure_logged = False

    @property
    def drain_timeout_s(self) -> float:
        return self._config.drain_timeout_s if self._config.ports else 0.0

    @property
    def pids(self) -> set[int]:
        return {child.pid for child in (self._gateway, *self._draining) if child is not None}

    def poll(self, policy: ClientPolicy | None) -> None:
        """Serve clients under the head's `policy`, or refuse new connections if it is None."""
        if policy != self._policy and self._config.ports:
            self._replace_gateway(policy)
        for child in self._draining:
            child.check()
        self._draining = [child for child in self._draining if child.pid]
        match event := None if self._gateway is None else self._gateway.poll():
            case Started():
                self._is_failure_logged = False
                log.info("clients_admitted", ports=list(self._config.ports))
            case NotStarted(error, repeated):
                if repeated and not self._is_failure_logged:  # the previous gateway needs a moment to free the ports
                    self._is_failure_logged = True
                    log.error("clients_refused", reason=str(error), hint="retrying")
            case _:
                log_child_event("carrier", event)

    def _replace_gateway(self, policy: ClientPolicy | None) -> None:
        if self._gateway is not None:
            self._gateway.stop(STOP_SIGNAL)
            self._draining.append(self._gateway)
        self._policy, self._gateway = policy, None
        if policy is None:
            return
        if (refusal := find_refusal(policy, self._config)) is not None:
            log.error("clients_refused", reason=refusal[0], hint=refusal[1])
        else:
            self._gateway = Child(lambda: _start_gateway(self._config, policy.max_body_bytes), RESTART_POLICY)

    async def close(self) -> None:
        """Let running requests finish within the drain timeout, and end the rest with an error."""
        deadline = time.monotonic() + self._config.drain_timeout_s
        self.poll(None)
        while self._draining and time.monotonic() < deadline + EXIT_TIMEOUT_S:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.poll(None)
            if time.monotonic() >= deadline:
                for child in self._draining:
                    child.stop(STOP_SIGNAL)


def _start_gateway(config: PortsConfig, max_body_bytes: int) -> subprocess.Popen[bytes]:
    """Clients can connect at once, and wait in the backlog while the gateway starts. Raises OSError."""
    with contextlib.ExitStack() as stack:
        try:
            fds = tuple(stack.enter_context(bind_listener(config.host, port)).fileno() for port in config.ports)
        except StartError as error:
            raise OSError(str(error)) from error
        arguments = msgspec.json.encode(GatewayArguments(config, max_body_bytes, fds, os.getpid()))
        command = sys.executable, "-P", "-m", "elastic_daemon.gateway.worker_node", arguments.decode()
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=fds, start_new_session=True)
