"""The gateway's main process: it owns the ports, and keeps its workers running."""

import asyncio
import signal
import socket
import time
from collections.abc import Sequence, Set
from functools import partial
from typing import Final

import structlog
import uvloop

from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.events import GatewayEvents
from elastic_daemon.gateway.metrics import Metrics
from elastic_daemon.gateway.server import ABORT_TIMEOUT_S, GatewayServer
from elastic_daemon.gateway.upstream_list import UpstreamList
from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S
from elastic_daemon.node.processes.exit_status import log_child_event
from elastic_daemon.node.processes.loop_child import LoopChild
from watchdog.system.child import RestartPolicy
from watchdog.system.sd_notify import SystemdNotifier

log = structlog.get_logger(__name__)

RESTART_POLICY: Final = RestartPolicy(backoff_s=(0.0, 0.5), window_s=5.0, hang_timeout_s=HANG_TIMEOUT_S)
POLL_INTERVAL_S: Final = 0.5
EXIT_TIMEOUT_S: Final = 3 * ABORT_TIMEOUT_S
"""For the workers to exit after the shutdown timeout."""
DRAIN_SIGNAL, ABORT_SIGNAL = signal.SIGUSR1, signal.SIGUSR2
"""From the main process to its workers."""


def run_gateway(
    config: GatewayConfig,
    upstreams: UpstreamList,
    listeners: Sequence[socket.socket],
    workers: int,
    notifier: SystemdNotifier,
    stop_signals: Set[int] = frozenset({signal.SIGTERM, signal.SIGINT}),
    log_name: str = "gateway_worker",
) -> int:
    """Serve until one of `stop_signals`, and drain. Another one ends the requests at once."""
    signals = {*stop_signals, signal.SIGCHLD, signal.SIGHUP}
    signal.pthread_sigmask(signal.SIG_BLOCK, {*signals, DRAIN_SIGNAL, ABORT_SIGNAL})
    serve = partial(_serve, config, upstreams, listeners, Metrics(workers), GatewayEvents())
    children = [LoopChild(f"gateway worker {n}", partial(serve, n), RESTART_POLICY, uvloop.run) for n in range(workers)]

    def is_stop_requested() -> bool:
        received = signal.sigtimedwait(signals, min(POLL_INTERVAL_S, *(child.next_poll_s for child in children)))
        if received is not None and received.si_signo == signal.SIGHUP and config.upstreams_file is not None:
            upstreams.reload()
        return received is not None and received.si_signo in stop_signals

    def stop_workers(signum: int, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        for child in children:
            child.stop(signum)
        while any(child.pid for child in children) and time.monotonic() < deadline:
            notifier.tick(lambda: "draining", serving=True)
            if is_stop_requested() and signum == DRAIN_SIGNAL:
                return
            for child in children:
                child.check()

    while not is_stop_requested():
        for child in children:
            log_child_event(log_name, child.poll())
        notifier.tick(lambda: f"serving with {sum(bool(child.pid) for child in children)} workers", serving=True)
    log.info("gateway_stopping")
    notifier.notify_stopping(config.shutdown_timeout_s + EXIT_TIMEOUT_S)
    for listener in listeners:
        listener.close()
    stop_workers(DRAIN_SIGNAL, config.shutdown_timeout_s)
    stop_workers(ABORT_SIGNAL, EXIT_TIMEOUT_S)
    return 0  # any remaining worker dies with this process


async def _serve(
    config: GatewayConfig,
    upstreams: UpstreamList,
    listeners: Sequence[socket.socket],
    metrics: Metrics,
    events: GatewayEvents,
    index: int,
) -> None:
    metrics.claim(index)
    server, loop = GatewayServer(config, metrics, upstreams, events), asyncio.get_running_loop()
    loop.add_signal_handler(DRAIN_SIGNAL, server.drain)
    loop.add_signal_handler(ABORT_SIGNAL, server.abort)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {DRAIN_SIGNAL, ABORT_SIGNAL})
    await server.serve(listeners)
