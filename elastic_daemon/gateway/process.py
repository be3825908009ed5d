"""The gateway's main process: it owns the port, and keeps its workers running."""

from __future__ import annotations

import asyncio
import signal
import socket
import time
from functools import partial
from typing import Final

import structlog
import uvloop

from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.metrics import SharedCounts
from elastic_daemon.gateway.server import ABORT_TIMEOUT_S, GatewayServer
from elastic_daemon.node.processes.fork import ForkedProcess, fork
from watchdog.system.child import Child, Exited, NotStarted, RestartPolicy
from watchdog.system.sd_notify import SystemdNotifier

log = structlog.get_logger(__name__)

RESTART_POLICY: Final = RestartPolicy(backoff_s=(0.0, 0.5), window_s=5.0)
POLL_INTERVAL_S: Final = 0.5
STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT})


def run_gateway(config: GatewayConfig, listener: socket.socket, workers: int, notifier: SystemdNotifier) -> int:
    """Serve until SIGTERM or SIGINT, and drain. A second signal ends the requests at once."""
    signals = {*STOP_SIGNALS, signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    counts = SharedCounts(workers)
    children = [
        Child(
            partial(fork, f"gateway worker {index}", partial(_run_worker, config, listener, counts, index)),
            RESTART_POLICY,
        )
        for index in range(workers)
    ]
    while True:
        for index, child in enumerate(children):
            _poll(index, child)
        notifier.tick(lambda: f"serving with {sum(bool(child.pid) for child in children)} workers", serving=True)
        received = signal.sigtimedwait(signals, min(POLL_INTERVAL_S, *(child.next_poll_s for child in children)))
        if received is not None and received.si_signo in STOP_SIGNALS:
            break
    log.info("gateway_stopping", timeout_s=config.shutdown_timeout_s)
    timeout_s = config.shutdown_timeout_s + 3 * ABORT_TIMEOUT_S
    notifier.notify_stopping(timeout_s)
    listener.close()
    for child in children:
        child.stop(signal.SIGTERM)
    deadline = time.monotonic() + timeout_s
    while any(child.pid for child in children) and time.monotonic() < deadline:
        notifier.tick(lambda: "draining", serving=True)
        if (received := signal.sigtimedwait(signals, POLL_INTERVAL_S)) and received.si_signo in STOP_SIGNALS:
            break
        for child in children:
            child.check()
    return 0  # any remaining worker dies with this process


def _poll(index: int, child: Child[ForkedProcess]) -> None:
    match child.poll():
        case Exited(returncode):
            log.error("gateway_worker_exited", worker=index, status=returncode)
        case NotStarted(error, repeated=False):
            log.error("gateway_worker_not_started", worker=index, reason=error.strerror)


def _run_worker(config: GatewayConfig, listener: socket.socket, counts: SharedCounts, index: int) -> None:
    async def serve() -> None:
        server = GatewayServer(config, counts)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, server.stop)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # SIGINT stays blocked: the parent handles it
        await server.serve(listener)

    counts.claim_row(index)
    uvloop.run(serve())
