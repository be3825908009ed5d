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
from elastic_daemon.api.listening import bind
from elastic_daemon.cli.agent_arguments import is_port
from elastic_daemon.cli.command_line import export_logging
from elastic_daemon.cli.serve_process import prepare_process
from elastic_daemon.errors import NO_ROUTE, ConfigError
from elastic_daemon.host.agent import Agent, Place
from elastic_daemon.host.heir import EXPORTED
from elastic_daemon.host.launcher import warn_of_spare_home
from elastic_daemon.host.links.client_ports import ClientPorts
from elastic_daemon.host.links.gates import FirstHost, Gates, reach
from elastic_daemon.host.links.identity import client_side
from elastic_daemon.host.links.interfaces import interface_of, own_address_towards
from elastic_daemon.host.memory_limits import warn_of_group_kill
from elastic_daemon.host.runtime_dir import RuntimeDir
from elastic_daemon.host.titles import keep_room
from elastic_daemon.settings.settings import MAX_RANKS, Device, Settings
from elastic_daemon.settings.sources import Sources
from elastic_daemon.settings.variables import require_modelscope
from elastic_daemon.supervisor.terminal import GRACE_S, Terminal
from elastic_daemon.telemetry.logs import configure_logging
from watchdog.notify import Notifier, Supervision
from watchdog.terminal import has_terminal

log = structlog.get_logger(__name__)

DEFAULT_HOST: Final[str] = Settings.model_fields["host"].default

DEFAULT_SHUTDOWN_S: Final[float] = Settings.model_fields["shutdown_timeout"].default

AS_FOR_SERVE: Final = ("hosts_key", "device", "runtime_dir", "host", "shutdown_timeout", "watchdog_flags")
"""Flags that are settings of `serve` too, and are read and checked by its rules."""

NAME_S: Final = 1.0
"""Between two looks whether a name is known by now, or a route there."""


@dataclass(frozen=True)
class Joining:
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
    shutdown_timeout: float = DEFAULT_SHUTDOWN_S
    watchdog_flags: tuple[str, ...] = ()


def run_agent(arguments: argparse.Namespace) -> int:
    """`elastic-daemon agent`. Raises ElasticError."""
    keep_room()
    # Other variables are a daemon's, and a machine may have both.
    environ = {name: os.environ[name] for name in EXPORTED if name in os.environ}
    settings = Sources({name: getattr(arguments, name) for name in AS_FOR_SERVE}, environ).load().settings
    export_logging(settings)
    given = vars(arguments) | {name: getattr(settings, name) for name in AS_FOR_SERVE}
    return run_joining(Joining(**{one.name: given[one.name] for one in fields(Joining)}))


def run_joining(arguments: Joining) -> int:
    """Until SIGTERM or SIGINT. Raises ElasticError."""
    notifier = Notifier(Supervision.take())  # before there are children
    first = _first_host(arguments.first)
    if arguments.ranks is not None and not 0 < arguments.ranks <= MAX_RANKS:
        raise ConfigError(f"--ranks {arguments.ranks}: expected 1 to {MAX_RANKS}")
    if not arguments.name.isprintable() or not arguments.name or "@" in arguments.name:
        raise ConfigError(f"--name {arguments.name}: expected a name without @")
    if not all(is_port(str(port)) for port in arguments.ports) or len({*arguments.ports}) < len(arguments.ports):
        raise ConfigError(f"{', '.join(map(str, arguments.ports))}: expected ports for clients, 1 to 65535, each once")
    require_modelscope(os.environ)
    context = client_side(arguments.hosts_key)
    bound = tuple(bind(arguments.host, port, listen=False) for port in arguments.ports)
    prepare_process(arguments.runtime_dir)
    configure_logging()
    warn_of_group_kill()
    warn_of_spare_home()
    interface = interface_of(_address_towards(first, notifier))
    place = Place(
        arguments.name,
        __version__,
        arguments.device,
        arguments.ranks,
        interface,
        arguments.once,
        arguments.watchdog_flags,
    )
    let_finish_s = arguments.shutdown_timeout if bound else 0.0
    clients = ClientPorts(bound, partial(reach, first, context, "clients"), let_finish_s)
    runtime = RuntimeDir(arguments.runtime_dir)
    try:
        return asyncio.run(_take_part(place, runtime, first, context, notifier, clients))
    finally:
        runtime.close()


async def _take_part(
    place: Place,
    runtime: RuntimeDir,
    first: FirstHost,
    context: ssl.SSLContext,
    notifier: Notifier,
    clients: ClientPorts,
) -> int:
    agent = Agent(place, runtime, lambda on_break: Gates(first, context, on_break), notifier, clients)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, agent.stop)
    terminal = Terminal(has_terminal, ignored=signal.getsignal(signal.SIGHUP) is signal.SIG_IGN)

    def hung_up() -> None:
        """Else it is the order to reload, for a daemon on this machine: an agent has nothing to read anew."""
        if terminal.has_closed(time.monotonic()):
            agent.stop()

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, hung_up)

    async def look() -> None:
        while True:
            terminal.look(time.monotonic())
            await asyncio.sleep(GRACE_S / 2)

    looking = asyncio.create_task(look())
    try:
        return await agent.run()
    finally:
        looking.cancel()


def _first_host(given: str) -> FirstHost:
    address, _, port = given.rpartition(":")
    if not address or not is_port(port):
        raise ConfigError(
            f"{given or 'no first host'}: expected the address and port of the first host's --hosts-listen"
        )
    return FirstHost(address, int(port))


def _address_towards(first: FirstHost, notifier: Notifier) -> str:
    """Of this host. Waits for a name that nobody knows yet: in Kubernetes it comes with the first host. And for
    a route: InfiniBand or a bond may come up after the network counts as online."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # or the first process of a container would not hear it
    if not has_terminal():  # it is the order to reload, then
        signal.signal(signal.SIGHUP, lambda *_: None)
    said = ""
    while True:
        try:
            return own_address_towards(*first)
        except (OSError, UnicodeError) as error:
            why = (error.strerror if isinstance(error, OSError) else None) or str(error)
            unknown = isinstance(error, socket.gaierror) and not re.fullmatch(r"[0-9.]+", first.address)
            if not unknown and not (isinstance(error, OSError) and error.errno in NO_ROUTE):
                raise ConfigError(f"no way leads to {first}: {why}") from error
        if why != said:
            said = why
            log.warning("first_host_unknown" if unknown else "first_host_without_route", name=first.address, reason=why)
        sentence = f"waiting for the first host ({first.address}: {why})"
        notifier.turn(partial(str, sentence), serving=False)
        time.sleep(NAME_S)
