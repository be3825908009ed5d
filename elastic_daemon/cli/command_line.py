"""Command line of `elastic-daemon`: serve, config, the orders of an operator, and what shows the state of things."""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import structlog

from elastic_daemon import __version__
from elastic_daemon.cli.agent_arguments import add_agent_command
from elastic_daemon.cli.order_arguments import Commands, add_command, add_order_commands, add_target, add_watch
from elastic_daemon.cli.plan_arguments import add_plan_command
from elastic_daemon.cli.serve_arguments import add_serve_arguments
from elastic_daemon.cli.serve_help import searched, show_help
from elastic_daemon.cli.serve_line import own_flags, read_line
from elastic_daemon.cli.serve_process import prepare_process
from elastic_daemon.cli.vllm_hosts import Balanced, SeveralHosts, host_flags, several_hosts
from elastic_daemon.errors import ConfigError, ElasticError, wrong_watchdog
from elastic_daemon.host.titles import keep_room
from elastic_daemon.loose_threads import leave
from elastic_daemon.settings.early_flags import take_early
from elastic_daemon.settings.resolve import with_places
from elastic_daemon.settings.settings import Settings
from elastic_daemon.settings.sources import Sources
from elastic_daemon.telemetry.logs import configure_logging

if TYPE_CHECKING:
    from elastic_daemon.host.keeper import Kept
    from elastic_daemon.host.service_line import ServiceLine

Beginning = Callable[[Settings, Mapping[str, str]], "Kept | int"]
"""What a process that serves begins with, given its settings and environment: `keep` for a daemon of its own."""

FIRST_STEPS = """\
elastic-daemon: a command is missing. To begin:
  elastic-daemon drill          kill a rank under load: of your daemon, or of a small one that is started for it
  elastic-daemon serve MODEL    serve a Mixture-of-Experts model, a directory or hub id
  elastic-daemon --help         see all commands
"""

SERVE_EXAMPLES = """\
examples:
  elastic-daemon serve                                   the bundled tiny MoE on four CPU ranks
  elastic-daemon serve --data-parallel-size 5 --survive-losses 3
  elastic-daemon serve ./model --data-parallel-size 6 --survive-losses 2 --max-model-len 8192
  elastic-daemon serve --config elastic-daemon.toml      flags win over $ELASTIC_*, and those over the file
Any flag that is not listed here goes to vLLM (docs/flags.md says which cannot work).
exit status: 0 stopped on request; 1 unexpected error; 2 bad flag, variable, file or model; 3 the start cannot succeed;
4 the front end keeps ending
"""

CONFIG_EXAMPLES = """\
examples:
  elastic-daemon config                                  what `elastic-daemon serve` would take
  elastic-daemon config --config /etc/elastic-daemon.toml
  elastic-daemon config --json | jq .port
exit status: 0 shown; 2 if a setting is wrong
"""

STATUS_EXAMPLES = """\
examples:
  elastic-daemon status                                  the daemon in the default runtime directory
  elastic-daemon status --url http://127.0.0.1:8000
  elastic-daemon status --url https://gpu-host:8000 --cacert ca.pem
  elastic-daemon status --url https://gpu-host:8000 --cert operator.pem --cert-key operator-key.pem
  elastic-daemon status --json | jq .last_recovery.seconds
  elastic-daemon status --watch                          until Ctrl-C; on a terminal in place
  elastic-daemon status --watch 5 --json >> status.jsonl
exit status: 0 while clients are served (ok, degraded, recovering), 1 otherwise, 2 for bad arguments, 3 when no daemon
answers
"""

EVENTS_EXAMPLES = """\
examples:
  elastic-daemon events
  elastic-daemon events --follow | grep rank_excluded
  elastic-daemon events --url http://127.0.0.1:8000
exit status: 0 printed; 2 bad arguments; 3 when no daemon answers (with --follow: for a minute)
"""

DRILL_EXAMPLES = """\
examples:
  elastic-daemon drill                                   the live daemon, or one that is started and stopped for it
  elastic-daemon drill --kill 0,2 --at 40%               two ranks at once, after 40% of all tokens
  elastic-daemon drill --streams 32 --tokens 500 --at 2s --seed 7
  elastic-daemon drill --url http://127.0.0.1:8000 --json > drill.json
  elastic-daemon drill --url https://gpu-host:8000 --cacert ca.pem
The drill kills processes of the daemon for real. It needs to run on the daemon's machine, as its user. A daemon that
it starts has a state directory of its own: the host's daemon remembers nothing of it.
Where the daemon serves with TLS, give a --url with a name that is in its certificate.
exit status: 0 if no stream was lost or changed, 1 otherwise, 2 for bad arguments, 3 when no daemon answers or starts
"""


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="elastic-daemon", description="Keeps large Mixture-of-Experts models serving when GPUs die."
    )
    parser.add_argument("--version", action="version", version=__version__)
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    serve = commands.add_parser(
        "serve",
        help="serve a model",
        epilog=SERVE_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
        allow_abbrev=False,
    )
    serve.usage = "elastic-daemon serve [MODEL] [options] [any vLLM engine flag]"
    serve.description = "Serve MODEL (a directory or hub id), or without one the bundled tiny-moe."
    add_serve_arguments(serve)
    serve.add_argument("--print-config", action="store_true", help="show each setting and where it was given, and end")

    config = commands.add_parser(
        "config",
        help="show each setting and where it was given",
        epilog=CONFIG_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
        allow_abbrev=False,
    )
    config.usage = "elastic-daemon config [--json] [MODEL] [options of serve]"
    config.description = "What `serve` would take, with the same arguments, environment and file. Keys are masked."
    add_serve_arguments(config)
    config.add_argument("--json", action="store_true", help="print one JSON object")

    status = add_command(commands, "status", "show ranks and state of a running daemon", STATUS_EXAMPLES)
    add_target(status)
    status.add_argument("--json", action="store_true", help="print the body of /health as it is")
    add_watch(status)

    add_order_commands(commands)

    events = add_command(commands, "events", "print what happened, oldest first", EVENTS_EXAMPLES)
    add_target(events)
    events.add_argument("--follow", "-f", action="store_true", help="go on as things happen, also across a restart")

    drill = add_command(commands, "drill", "kill a rank under load and compare what clients see", DRILL_EXAMPLES)
    drill.description = (
        "Stream completions twice, the second time with SIGKILL of a rank on the way, and compare the two\n"
        "runs token by token. Uses the daemon at --url or the live one in --runtime-dir; otherwise starts\n"
        "one of its own."
    )
    add_target(drill)
    drill.add_argument("--streams", type=int, default=16, metavar="N", help="clients at once (default: %(default)s)")
    drill.add_argument("--tokens", type=int, default=200, metavar="N", help="tokens per stream (default: %(default)s)")
    drill.add_argument("--kill", metavar="RANK[,RANK]", help="ranks to kill (default: a random one that is active)")
    drill.add_argument(
        "--at",
        default="0.5",
        metavar="WHEN",
        help="when: seconds into the run (2s), or a share of all tokens (0.4, 40%%; default: %(default)s)",
    )
    drill.add_argument("--ranks", type=int, metavar="N", help="ranks of a daemon that the drill starts (default: 4)")
    drill.add_argument("--seed", type=int, metavar="N", help="of the random choice (default: a new one, shown)")
    drill.add_argument("--json", action="store_true", help="print one JSON object with all numbers")
    add_agent_command(commands)
    add_plan_command(commands)
    _add_completion_command(commands, parser.prog)
    return parser


def _add_completion_command(commands: Commands[argparse.ArgumentParser], prog: str) -> None:
    try:
        from watchdog.completion import add_completion_command
    except ImportError:  # another package of that name: `serve` says so
        return
    add_completion_command(commands, prog)


NO_SETTINGS = ("command", "print_config", "json")

TAKES_ALL_FLAGS = ("serve", "config")


def serve(sources: Sources, begin: Beginning | None = None) -> int:
    """`begin`: in the place of `keep`."""
    from elastic_daemon.cli.named_files import named_files
    from elastic_daemon.host.shim import place_of, stand_before

    keep_room()
    service = place_of(sources.environ) if begin is None else None
    loaded = sources.load()
    prepare_process(loaded.settings.runtime_dir)
    export_logging(loaded.settings)
    line: ServiceLine | None = None
    if service is not None:
        configure_logging(loaded.settings.log_level)
        # No reload revokes an authority, or takes another key of the hosts.
        trusted = (str(path) for path in (loaded.settings.ssl_ca_certs, loaded.settings.hosts_key) if path)
        found = stand_before(service, sources.environ, named_files((*loaded.settings.vllm_flags, *trusted)))
        if isinstance(found, int):  # the service has ended
            return found
        line = found
    from elastic_daemon.cli.serve_keeper import keep
    from elastic_daemon.supervisor.supervisor import supervise

    configure_logging()
    log = structlog.get_logger("elastic_daemon")
    for doubt in loaded.doubts:
        log.warning("key_exposed", reason=doubt)
    for place in loaded.quoted:
        log.warning("key_in_quotes", reason=f"{place}: the quotes around the key are part of it: leave them out")
    kept = (begin or partial(keep, service=line))(loaded.settings, sources.environ)
    if isinstance(kept, int):  # a supervisor has ended the daemon
        return kept
    try:
        return asyncio.run(supervise(kept, loaded.settings, sources))
    except ConfigError as error:
        raise ConfigError(with_places(str(error), loaded.given)) from error


def export_logging(settings: Settings) -> None:
    """All processes of the daemon, and its watchdog, log alike: they read the environment."""
    os.environ["ELASTIC_LOG_LEVEL"] = settings.log_level
    if settings.log_format is not None:
        os.environ["ELASTIC_LOG_FORMAT"] = settings.log_format.value


def join(hosts: SeveralHosts, arguments: argparse.Namespace) -> int:
    """Be a further host: the first one says what is served, and how."""
    from elastic_daemon.cli.agent_command import Joining, run_joining

    loaded = sources_of(arguments, ()).load()
    settings = loaded.settings
    if settings.hosts_key is None:
        raise ConfigError("this is a further host: who may join? Give the first host's --hosts-key: docs/hosts.md")
    assert hosts.meet_at is not None, "a further host knows the first one"
    export_logging(settings)
    runtime_dir, name = settings.runtime_dir, socket.gethostname()
    if (balanced := hosts.balanced) is not None and balanced.rank is not None:  # others may be on this machine
        name = f"{name}-rank{balanced.rank}"
        if "runtime_dir" not in loaded.given and "RUNTIME_DIRECTORY" not in os.environ:
            runtime_dir = runtime_dir.with_name(f"{runtime_dir.name}-rank{balanced.rank}")
    joining = Joining(hosts.meet_at, settings.hosts_key, settings.device, hosts.ranks, runtime_dir, name)
    joining = replace(joining, watchdog_flags=settings.watchdog_flags)
    if balanced is not None:
        ports = (settings.port, *settings.more_ports)
        joining = replace(joining, host=settings.host, ports=ports, shutdown_timeout=settings.shutdown_timeout)
    return run_joining(joining)


def show_config(sources: Sources, as_json: bool) -> int:
    from elastic_daemon.settings.settings_table import shown, to_json, to_toml

    rows = shown(sources.load())
    sys.stdout.write(to_json(rows) + "\n" if as_json else to_toml(rows))
    sys.stdout.flush()
    return 0


def sources_of(arguments: argparse.Namespace, engine_flags: Sequence[str]) -> Sources:
    """`arguments` of `serve`, and what is left for vLLM."""
    flags = {name: value for name, value in vars(arguments).items() if name not in NO_SETTINGS}
    return Sources({**flags, "engine_flags": tuple(engine_flags)} if engine_flags else flags)


def _answer_balancer(balanced: Balanced, arguments: argparse.Namespace) -> None:
    """It is elsewhere, and finds a server where vLLM's would be: on all addresses, unless somebody named one."""
    loaded = sources_of(arguments, ()).part("port", "more_ports")
    if "host" not in loaded.given:
        arguments.host = "0.0.0.0"
    if "ignore_rank_header" not in loaded.given:
        arguments.ignore_rank_header = True  # it counts the ranks of each server from 0
    if more := balanced.more_ports(loaded.settings.port):
        arguments.more_ports = ",".join(map(str, dict.fromkeys((*more, *loaded.settings.more_ports))))


def _follow_hosts(arguments: argparse.Namespace, rest: Sequence[str]) -> SeveralHosts | None:
    """Put among `arguments` what vLLM's flags say of hosts: in `rest`, variable and file. Raises ConfigError."""
    sources = sources_of(arguments, ())
    known = sources.part("data_parallel_size")
    ranks = known.settings.data_parallel_size if "data_parallel_size" in known.given else None
    flags = (*sources.among_flags(host_flags()), *rest)
    on_the_line, _ = take_early(rest, host_flags())
    try:
        hosts = several_hosts(flags, ranks, has_key="hosts_key" in known.given, stored=not on_the_line)
    except ConfigError as error:
        raise ConfigError(with_places(str(error), known.given)) from error
    if hosts is None:
        return None
    if hosts.balanced is not None:
        _answer_balancer(hosts.balanced, arguments)
    if hosts.joins:  # these are the first host's business, and make sense only with what that one listens on
        vars(arguments).update(dict.fromkeys(known.given.keys() & {"survive_hosts", "agents"}))
    elif hosts.meet_at is not None:
        said = {"hosts_listen": hosts.meet_at, "local_ranks": hosts.ranks}
        # The daemon's own flags win over file and variable.
        vars(arguments).update(said if on_the_line else said | vars(arguments))
    return hosts


def _let_finish() -> None:
    """A service is started with a bad setting: its last daemon may still serve, and would lose its requests."""
    from elastic_daemon.host.shim import let_finish, place_of

    if (service := place_of(os.environ)) is not None:
        let_finish(service, os.environ)


def _serve_or_show(parser: argparse.ArgumentParser, given: list[str], begin: Beginning | None) -> int:
    """The commands that take all flags, vLLM's too."""
    command, *words = given
    own = own_flags(parser, command)
    if (word := searched(words)) is not None:
        return show_help(word, own.values())
    line = read_line(words, own)
    arguments, rest = parser.parse_known_args([command, *line.flags])
    if line.model is not None:
        arguments.model = line.model
    shows = arguments.command == "config" or "print_config" in arguments
    try:
        sources = sources_of(arguments, rest)
        if (hosts := _follow_hosts(arguments, rest)) is not None:
            sources = replace(sources_of(arguments, hosts.others), followed=host_flags())
        has_model = "model" in sources.load().given
    except ConfigError:
        if not shows and begin is None:
            _let_finish()
        raise
    if hosts is not None and hosts.joins:
        return show_config(sources, "json" in arguments) if shows else join(hosts, arguments)
    if (at := line.perhaps) is not None and not has_model:
        return _serve_or_show(parser, [command, words[at], *words[:at], *words[at + 1 :]], begin)
    return show_config(sources, "json" in arguments) if shows else serve(sources, begin)


def main(argv: Sequence[str] | None = None, begin: Beginning | None = None) -> None:
    """`begin`: what `serve` begins with, if not with a daemon of its own."""
    parser = make_parser()
    given = list(sys.argv[1:] if argv is None else argv)
    if given[:1] == ["--"]:  # argparse takes it in some versions of Python
        del given[0]
    try:
        if not given:
            sys.stderr.write(FIRST_STEPS)
            code = 2
        elif given[0] in TAKES_ALL_FLAGS:
            code = _serve_or_show(parser, given, begin)
        else:
            arguments = parser.parse_args(given)
            from elastic_daemon.cli.operator_commands import COMMANDS
            from elastic_daemon.cli.order_commands import ORDER_COMMANDS

            code = {**COMMANDS, **ORDER_COMMANDS}[arguments.command](arguments)
            sys.stdout.flush()
    except ElasticError as error:
        print(f"elastic-daemon: {error}", file=sys.stderr)
        code = error.exit_code
    except ImportError as error:
        if (error.name or "").partition(".")[0] != "watchdog":
            raise
        wrong = wrong_watchdog(error)
        print(f"elastic-daemon: {wrong}", file=sys.stderr)
        code = wrong.exit_code
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:  # the reader of our output has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    leave(code)
