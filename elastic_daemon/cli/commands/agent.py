"""`elastic-daemon agent`: ranks of a daemon whose first host is another one."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
import socket
import ssl
import sys
import time
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon import __version__
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.arguments import is_port
from elastic_daemon.cli.entrypoint import export_log_settings
from elastic_daemon.cli.process_setup import prepare_process
from elastic_daemon.errors import NETWORK_DOWN_ERRNOS, ConfigError
from elastic_daemon.master.upgrade import EXPORTED_ENV_VARS
from elastic_daemon.multinode.agent import Agent, AgentConfig
from elastic_daemon.multinode.client_proxy import ClientPorts
from elastic_daemon.multinode.network import find_interface, get_source_address
from elastic_daemon.multinode.rank_proxy import HeadAddress, RankProxy, connect_to_head
from elastic_daemon.multinode.tls import load_client_context
from elastic_daemon.process.launcher import warn_if_no_home
from elastic_daemon.process.resources import warn_if_oom_kills_cgroup
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.process.startup import reserve_title_space
from elastic_daemon.settings.environment import require_modelscope
from elastic_daemon.settings.schema import MAX_RANKS, Device, Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.supervisor.reload import HANGUP_WINDOW_S, TerminalMonitor
from elastic_daemon.telemetry.logs import configure_logging
from watchdog.system.linux import has_controlling_terminal
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

log = structlog.get_logger(__name__)

DEFAULT_HOST: Final[str] = Settings.model_fields["host"].default

DEFAULT_SHUTDOWN_TIMEOUT_S: Final[float] = Settings.model_fields["shutdown_timeout"].default

SHARED_SETTINGS: Final = ("hosts_key", "device", "runtime_dir", "host", "shutdown_timeout", "watchdog_flags")
"""Flags that are settings of `serve` too, and are read and checked by its rules."""

RESOLVE_RETRY_S: Final = 1.0
"""Between two looks whether a name is known by now, or a route there."""


@dataclass(frozen=True)
class AgentOptions:
    """`first`: address and port of the first host. `ranks`: that this one has room for, None: as its GPUs are.
    `once`: for one daemon, and not for the next. `host`, `ports`: where clients are answered here too, and
    `shutdown_timeout`: for how many seconds their requests may go on at the end."""

    first: str
    hosts_key: Path
    device: Device
    ranks: int | None
    runtime_dir: Path
    name: str = field(default_factory=socket.gethostname)
    once: bool = False
    host: str = DEFAULT_HOST
    ports: tuple[int, ...] = ()
    shutdown_timeout: float = DEFAULT_SHUTDOWN_TIMEOUT_S
    watchdog_flags: tuple[str, ...] = ()


def run_agent(arguments: argparse.Namespace) -> int:
    """`elastic-daemon agent`. Raises ElasticError."""
    reserve_title_space()
    # Other variables are a daemon's, and a machine may have both.
    environ = {name: os.environ[name] for name in EXPORTED_ENV_VARS if name in os.environ}
    settings = SettingsSources({name: getattr(arguments, name) for name in SHARED_SETTINGS}, environ).load().settings
    export_log_settings(settings)
    given = vars(arguments) | {name: getattr(settings, name) for name in SHARED_SETTINGS}
    return join_head_node(AgentOptions(**{one.name: given[one.name] for one in fields(AgentOptions)}))


def join_head_node(options: AgentOptions) -> int:
    """Until SIGTERM or SIGINT. Raises ElasticError."""
    notifier = SystemdNotifier(NotifyConfig.pop_from_env())  # before there are children
    first = _parse_head_address(options.first)
    if options.ranks is not None and not 0 < options.ranks <= MAX_RANKS:
        raise ConfigError(f"--ranks {options.ranks}: expected 1 to {MAX_RANKS}")
    if not options.name.isprintable() or not options.name or "@" in options.name:
        raise ConfigError(f"--name {options.name}: expected a name without @")
    if not all(is_port(str(port)) for port in options.ports) or len({*options.ports}) < len(options.ports):
        raise ConfigError(f"{', '.join(map(str, options.ports))}: expected ports for clients, 1 to 65535, each once")
    require_modelscope(os.environ)
    context = load_client_context(options.hosts_key)
    bound = tuple(bind_listener(options.host, port, listen=False) for port in options.ports)
    prepare_process(options.runtime_dir)
    configure_logging()
    warn_if_oom_kills_cgroup()
    warn_if_no_home()
    interface = find_interface(_wait_for_local_address(first, notifier))
    place = AgentConfig(
        options.name,
        __version__,
        options.device,
        options.ranks,
        interface,
        options.once,
        options.watchdog_flags,
    )
    let_finish_s = options.shutdown_timeout if bound else 0.0
    clients = ClientPorts(bound, partial(connect_to_head, first, context, "clients"), let_finish_s)
    runtime = RuntimeDir(options.runtime_dir)
    try:
        return asyncio.run(_run_agent_loop(place, runtime, first, context, notifier, clients))
    finally:
        runtime.close()


async def _run_agent_loop(
    place: AgentConfig,
    runtime: RuntimeDir,
    head: HeadAddress,
    context: ssl.SSLContext,
    notifier: SystemdNotifier,
    clients: ClientPorts,
) -> int:
    agent = Agent(place, runtime, lambda on_break: RankProxy(head, context, on_break), notifier, clients)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, agent.stop)
    terminal = TerminalMonitor(
        has_controlling_terminal, sighup_ignored=signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    )

    def hung_up() -> None:
        """Else it is the order to reload, for a daemon on this machine: an agent has nothing to read anew."""
        if terminal.has_closed(time.monotonic()):
            agent.stop()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, hung_up)

    async def look() -> None:
        while True:
            terminal.poll(time.monotonic())
            await asyncio.sleep(HANGUP_WINDOW_S / 2)

    looking = asyncio.create_task(look())
    try:
        return await agent.run()
    finally:
        looking.cancel()


def _parse_head_address(text: str) -> HeadAddress:
    address, _, port = text.rpartition(":")
    if not address or not is_port(port):
        raise ConfigError(
            f"{text or 'no first host'}: expected the address and port of the first host's --hosts-listen"
        )
    return HeadAddress(address, int(port))


def _wait_for_local_address(head: HeadAddress, notifier: SystemdNotifier) -> str:
    """Of this host. Waits for a name that nobody knows yet: in Kubernetes it comes with the first host. And for
    a route: InfiniBand or a bond may come up after the network counts as online."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # or the first process of a container would not hear it
    if not has_controlling_terminal():  # it is the order to reload, then
        signal.signal(signal.SIGHUP, lambda *_: None)
    said = ""
    while True:
        try:
            return get_source_address(*head)
        except (OSError, UnicodeError) as error:
            why = (error.strerror if isinstance(error, OSError) else None) or str(error)
            unknown = isinstance(error, socket.gaierror) and not re.fullmatch(r"[0-9.]+", head.address)
            if not unknown and not (isinstance(error, OSError) and error.errno in NETWORK_DOWN_ERRNOS):
                raise ConfigError(f"no way leads to {head}: {why}") from error
        if why != said:
            said = why
            log.warning("first_host_unknown" if unknown else "first_host_without_route", name=head.address, reason=why)
        sentence = f"waiting for the first host ({head.address}: {why})"
        notifier.tick(partial(str, sentence), serving=False)
        time.sleep(RESOLVE_RETRY_S)
