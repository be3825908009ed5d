"""`elastic-daemon agent`: runs ranks on a worker node for the daemon on the head node."""

import argparse
import asyncio
import contextlib
import os
import signal
import ssl
import time
from dataclasses import dataclass
from typing import Final

from elastic_daemon import __version__
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.process_setup import LOG_ENV_VARS, export_log_settings, prepare_process
from elastic_daemon.cluster.agent import Agent, AgentConfig
from elastic_daemon.cluster.client_ports import ClientPorts, PortsConfig
from elastic_daemon.cluster.health_server import HealthServer
from elastic_daemon.cluster.rank_proxy import HeadAddress, RankProxy
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.reload import HANGUP_WINDOW_S, TerminalMonitor
from elastic_daemon.node.interfaces import NetworkVariables
from elastic_daemon.node.processes.launcher import warn_if_no_home
from elastic_daemon.node.processes.startup import reserve_title_space
from elastic_daemon.node.resources import warn_if_oom_kills_cgroup
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.settings.environment import require_modelscope
from elastic_daemon.settings.node_address import split_address
from elastic_daemon.settings.schema import DEFAULT_AGENT_DRAIN_TIMEOUT_S, FOREVER_S, MAX_RANKS, Settings, is_port
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.wire.tls import load_client_context
from watchdog.system.linux import has_controlling_terminal
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier
from watchdog.system.stop_signals import STOP_SIGNALS, defer_stop_signal, take_deferred_stop_signal

SHARED_SETTINGS: Final = (
    "hosts_key", "device", "runtime_dir", "host", "shutdown_timeout", "watchdog_flags", "ssl_certfile", "ssl_keyfile",
    "ssl_ca_certs", "ssl_cert_reqs",
)  # fmt: skip
"""Flags that are also settings of `serve`, and are validated in the same way."""


@dataclass(frozen=True)
class AgentOptions:
    """The flags that only `agent` has."""

    once: bool = False
    drain_timeout_s: float = DEFAULT_AGENT_DRAIN_TIMEOUT_S
    head_timeout_s: float | None = None
    health_port: int | None = None

    def __post_init__(self) -> None:
        for flag, seconds in (("--drain-timeout", self.drain_timeout_s), ("--head-timeout", self.head_timeout_s)):
            if seconds is not None and not seconds >= 0:
                raise ConfigError(f"{flag} {seconds:g}: expected 0 or more seconds")
        if self.health_port is not None and not is_port(self.health_port):
            raise ConfigError(f"--health-port {self.health_port}: expected 1 to 65535")


def run_agent(args: argparse.Namespace) -> int:
    reserve_title_space()
    # Ignore other variables: they may configure a daemon on the same machine.
    environ = {name: os.environ[name] for name in LOG_ENV_VARS if name in os.environ}
    flags = {name: value for name in SHARED_SETTINGS if (value := getattr(args, name)) is not None}
    settings = SettingsSources(flags, environ).load().settings
    options = AgentOptions(args.once, args.drain_timeout, args.head_timeout, args.health_port)
    return join_head_node(settings, args.first, args.ranks, args.name, args.ports, options)


def join_head_node(
    settings: Settings, head_address: str, ranks: int | None, name: str, ports: tuple[int, ...], options: AgentOptions
) -> int:
    """Run an agent until SIGTERM or SIGINT, or with `once` until the daemon stops. Raises ElasticError.

    `ranks` is the node's capacity (None: derived from its GPUs). A gateway serves clients on `ports`.
    """
    export_log_settings(settings)
    notifier = SystemdNotifier(NotifyConfig.pop_from_env())  # before any child can inherit the variables
    head = _parse_head_address(head_address)
    if ranks is not None and not 0 < ranks <= MAX_RANKS:
        raise ConfigError(f"--ranks {ranks}: expected 1 to {MAX_RANKS}")
    if not name.isprintable() or not name or "@" in name:
        raise ConfigError(f"--name {name}: expected a name without @")
    if not all(map(is_port, ports)) or len({*ports}) < len(ports):
        raise ConfigError(f"{', '.join(map(str, ports))}: expected distinct client ports from 1 to 65535")
    require_modelscope(os.environ)
    NetworkVariables.read(os.environ)
    assert settings.hosts_key is not None
    context = load_client_context(settings.hosts_key)
    for port in ports:  # fail now, and not once the node has joined
        bind_listener(settings.host, port, listen=False).close()
    if ports and settings.tls is not None:
        settings.tls.check()
    prepare_process(settings.runtime_dir)
    configure_logging()
    warn_if_oom_kills_cgroup()
    warn_if_no_home()
    timeouts = min(options.drain_timeout_s, FOREVER_S), options.head_timeout_s
    config = AgentConfig(
        name, __version__, settings.device, ranks, options.once, settings.watchdog_flags, *timeouts,
    )  # fmt: skip
    drain_timeout_s = min(settings.shutdown_timeout, FOREVER_S)
    clients = ClientPorts(
        PortsConfig(settings.host, ports, settings.tls, head, str(settings.hosts_key), drain_timeout_s)
    )
    defer_stop_signal()
    with contextlib.closing(RuntimeDir(settings.runtime_dir)) as runtime:
        return asyncio.run(_run_agent_loop(config, runtime, head, context, notifier, clients, options.health_port))


async def _run_agent_loop(
    config: AgentConfig,
    runtime: RuntimeDir,
    head: HeadAddress,
    context: ssl.SSLContext,
    notifier: SystemdNotifier,
    clients: ClientPorts,
    health_port: int | None = None,
) -> int:
    agent = Agent(config, runtime, RankProxy(head, context), notifier, clients)
    health = None if health_port is None else HealthServer(health_port, agent.unready_reason)
    loop = asyncio.get_running_loop()
    for signum in STOP_SIGNALS:
        loop.add_signal_handler(signum, agent.stop)
    if take_deferred_stop_signal() is not None:
        loop.call_soon(agent.stop)
    terminal = TerminalMonitor(
        has_controlling_terminal, sighup_ignored=signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    )

    def on_sighup() -> None:
        # Any other SIGHUP is a reload request for a daemon on this machine. An agent has nothing to reload.
        if terminal.has_closed(time.monotonic()):
            agent.stop()

    async def poll_terminal() -> None:
        while True:
            terminal.poll(time.monotonic())
            await asyncio.sleep(HANGUP_WINDOW_S / 2)

    loop.add_signal_handler(signal.SIGHUP, on_sighup)
    poller = asyncio.create_task(poll_terminal())
    serving = None if health is None else asyncio.create_task(health.serve())
    try:
        return await agent.run()
    finally:
        poller.cancel()
        if serving is not None:
            serving.cancel()


def _parse_head_address(text: str) -> HeadAddress:
    try:
        return HeadAddress(*split_address(text))
    except ValueError as error:
        raise ConfigError(
            f"{text or 'no head node'}: not the ADDRESS:PORT of a head's --hosts-listen: {error}"
        ) from error
