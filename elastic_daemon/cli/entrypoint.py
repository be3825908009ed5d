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
from elastic_daemon.cli.arguments import (
    Subparsers,
    add_agent_command,
    add_command,
    add_connection_arguments,
    add_operation_commands,
    add_plan_command,
    add_serve_arguments,
    add_watch_argument,
)
from elastic_daemon.cli.commands.serve_argv import daemon_flags, find_help_query, parse_serve_argv, show_help
from elastic_daemon.cli.commands.serve_multinode import (
    ExternalLb,
    MultiNodeArgs,
    multinode_flags,
    parse_multinode_flags,
)
from elastic_daemon.cli.process_setup import prepare_process
from elastic_daemon.concurrency import exit_process
from elastic_daemon.errors import ConfigError, ElasticError, watchdog_conflict_error
from elastic_daemon.process.startup import reserve_title_space
from elastic_daemon.settings.early_flags import partition_flags
from elastic_daemon.settings.resolve import add_config_locations
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.telemetry.logs import configure_logging

if TYPE_CHECKING:
    from elastic_daemon.master.process import SupervisorResources
    from elastic_daemon.master.shim_link import ShimLink

Bootstrap = Callable[[Settings, Mapping[str, str]], "SupervisorResources | int"]
"""What a process that serves begins with, given its settings and environment: `keep` for a daemon of its own."""

MISSING_COMMAND_HELP = """\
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
    add_connection_arguments(status)
    status.add_argument("--json", action="store_true", help="print the body of /health as it is")
    add_watch_argument(status)

    add_operation_commands(commands)

    events = add_command(commands, "events", "print what happened, oldest first", EVENTS_EXAMPLES)
    add_connection_arguments(events)
    events.add_argument("--follow", "-f", action="store_true", help="go on as things happen, also across a restart")

    drill = add_command(commands, "drill", "kill a rank under load and compare what clients see", DRILL_EXAMPLES)
    drill.description = (
        "Stream completions twice, the second time with SIGKILL of a rank on the way, and compare the two\n"
        "runs token by token. Uses the daemon at --url or the live one in --runtime-dir; otherwise starts\n"
        "one of its own."
    )
    add_connection_arguments(drill)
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


def _add_completion_command(commands: Subparsers[argparse.ArgumentParser], prog: str) -> None:
    try:
        from watchdog.system.completion import add_completion_command
    except ImportError:  # another package of that name: `serve` says so
        return
    add_completion_command(commands, prog)


NON_SETTING_ARGS = ("command", "print_config", "json")

VLLM_FLAG_COMMANDS = ("serve", "config")


def run_serve(sources: SettingsSources, bootstrap: Bootstrap | None = None) -> int:
    """`begin`: in the place of `keep`."""
    from elastic_daemon.cli.commands.file_digests import digest_referenced_files
    from elastic_daemon.master.systemd_shim import find_service_context, run_shim

    reserve_title_space()
    service = find_service_context(sources.environ) if bootstrap is None else None
    loaded = sources.load()
    prepare_process(loaded.settings.runtime_dir)
    export_log_settings(loaded.settings)
    line: ShimLink | None = None
    if service is not None:
        configure_logging(loaded.settings.log_level)
        # No reload revokes an authority, or takes another key of the hosts.
        trusted = (str(path) for path in (loaded.settings.ssl_ca_certs, loaded.settings.hosts_key) if path)
        found = run_shim(service, sources.environ, digest_referenced_files((*loaded.settings.vllm_flags, *trusted)))
        if isinstance(found, int):  # the service has ended
            return found
        line = found
    from elastic_daemon.cli.commands.serve import run_master
    from elastic_daemon.supervisor.process import run_supervisor

    configure_logging()
    log = structlog.get_logger("elastic_daemon")
    for doubt in loaded.exposed_key_warnings:
        log.warning("key_exposed", reason=doubt)
    for place in loaded.quoted_keys:
        log.warning("key_in_quotes", reason=f"{place}: the quotes around the key are part of it: leave them out")
    kept = (bootstrap or partial(run_master, service=line))(loaded.settings, sources.environ)
    if isinstance(kept, int):  # a supervisor has ended the daemon
        return kept
    try:
        return asyncio.run(run_supervisor(kept, loaded.settings, sources))
    except ConfigError as error:
        raise ConfigError(add_config_locations(str(error), loaded.explicit)) from error


def export_log_settings(settings: Settings) -> None:
    """All processes of the daemon, and its watchdog, log alike: they read the environment."""
    os.environ["ELASTIC_LOG_LEVEL"] = settings.log_level
    if settings.log_format is not None:
        os.environ["ELASTIC_LOG_FORMAT"] = settings.log_format.value


def run_worker_node(multinode: MultiNodeArgs, arguments: argparse.Namespace) -> int:
    """Be a further host: the first one says what is served, and how."""
    from elastic_daemon.cli.commands.agent import AgentOptions, join_head_node

    loaded = build_sources(arguments, ()).load()
    settings = loaded.settings
    if settings.hosts_key is None:
        raise ConfigError("this is a further host: who may join? Give the first host's --hosts-key: docs/hosts.md")
    assert multinode.head_address is not None, "a further host knows the first one"
    export_log_settings(settings)
    runtime_dir, name = settings.runtime_dir, socket.gethostname()
    if (balanced := multinode.external_lb) is not None and balanced.rank is not None:  # others may be on this machine
        name = f"{name}-rank{balanced.rank}"
        if "runtime_dir" not in loaded.explicit and "RUNTIME_DIRECTORY" not in os.environ:
            runtime_dir = runtime_dir.with_name(f"{runtime_dir.name}-rank{balanced.rank}")
    joining = AgentOptions(
        multinode.head_address, settings.hosts_key, settings.device, multinode.local_ranks, runtime_dir, name
    )
    joining = replace(joining, watchdog_flags=settings.watchdog_flags)
    if balanced is not None:
        ports = (settings.port, *settings.more_ports)
        joining = replace(joining, host=settings.host, ports=ports, shutdown_timeout=settings.shutdown_timeout)
    return join_head_node(joining)


def show_config(sources: SettingsSources, as_json: bool) -> int:
    from elastic_daemon.settings.reference import config_entries, to_json, to_toml

    rows = config_entries(sources.load())
    sys.stdout.write(to_json(rows) + "\n" if as_json else to_toml(rows))
    sys.stdout.flush()
    return 0


def build_sources(arguments: argparse.Namespace, engine_flags: Sequence[str]) -> SettingsSources:
    """`arguments` of `serve`, and what is left for vLLM."""
    flags = {name: value for name, value in vars(arguments).items() if name not in NON_SETTING_ARGS}
    return SettingsSources({**flags, "engine_flags": tuple(engine_flags)} if engine_flags else flags)


def _apply_external_lb(lb: ExternalLb, arguments: argparse.Namespace) -> None:
    """It is elsewhere, and finds a server where vLLM's would be: on all addresses, unless somebody named one."""
    loaded = build_sources(arguments, ()).load_partial("port", "more_ports")
    if "host" not in loaded.explicit:
        arguments.host = "0.0.0.0"
    if "ignore_rank_header" not in loaded.explicit:
        arguments.ignore_rank_header = True  # it counts the ranks of each server from 0
    if more := lb.more_ports(loaded.settings.port):
        arguments.more_ports = ",".join(map(str, dict.fromkeys((*more, *loaded.settings.more_ports))))


def _apply_multinode_flags(arguments: argparse.Namespace, rest: Sequence[str]) -> MultiNodeArgs | None:
    """Put among `arguments` what vLLM's flags say of hosts: in `rest`, variable and file. Raises ConfigError."""
    sources = build_sources(arguments, ())
    known = sources.load_partial("data_parallel_size")
    ranks = known.settings.data_parallel_size if "data_parallel_size" in known.explicit else None
    flags = (*sources.find_vllm_flags(multinode_flags()), *rest)
    on_the_line, _ = partition_flags(rest, multinode_flags())
    try:
        hosts = parse_multinode_flags(flags, ranks, has_key="hosts_key" in known.explicit, from_config=not on_the_line)
    except ConfigError as error:
        raise ConfigError(add_config_locations(str(error), known.explicit)) from error
    if hosts is None:
        return None
    if hosts.external_lb is not None:
        _apply_external_lb(hosts.external_lb, arguments)
    if hosts.is_worker:  # these are the first host's business, and make sense only with what that one listens on
        vars(arguments).update(dict.fromkeys(known.explicit.keys() & {"survive_hosts", "agents"}))
    elif hosts.head_address is not None:
        said = {"hosts_listen": hosts.head_address, "local_ranks": hosts.local_ranks}
        # The daemon's own flags win over file and variable.
        vars(arguments).update(said if on_the_line else said | vars(arguments))
    return hosts


def _drain_previous_daemon() -> None:
    """A service is started with a bad setting: its last daemon may still serve, and would lose its requests."""
    from elastic_daemon.master.systemd_shim import find_service_context, stop_detached_daemon

    if (service := find_service_context(os.environ)) is not None:
        stop_detached_daemon(service, os.environ)


def _run_serve_or_config(parser: argparse.ArgumentParser, argv: list[str], bootstrap: Bootstrap | None) -> int:
    """The commands that take all flags, vLLM's too."""
    command, *words = argv
    own = daemon_flags(parser, command)
    if (word := find_help_query(words)) is not None:
        return show_help(word, own.values())
    line = parse_serve_argv(words, own)
    arguments, rest = parser.parse_known_args([command, *line.flags])
    if line.model is not None:
        arguments.model = line.model
    shows = arguments.command == "config" or "print_config" in arguments
    try:
        sources = build_sources(arguments, rest)
        if (hosts := _apply_multinode_flags(arguments, rest)) is not None:
            sources = replace(build_sources(arguments, hosts.other_flags), consumed_flags=multinode_flags())
        has_model = "model" in sources.load().explicit
    except ConfigError:
        if not shows and bootstrap is None:
            _drain_previous_daemon()
        raise
    if hosts is not None and hosts.is_worker:
        return show_config(sources, "json" in arguments) if shows else run_worker_node(hosts, arguments)
    if (at := line.model_candidate) is not None and not has_model:
        return _run_serve_or_config(parser, [command, words[at], *words[:at], *words[at + 1 :]], bootstrap)
    return show_config(sources, "json" in arguments) if shows else run_serve(sources, bootstrap)


def main(argv: Sequence[str] | None = None, begin: Bootstrap | None = None) -> None:
    """`begin`: what `serve` begins with, if not with a daemon of its own."""
    parser = make_parser()
    given = list(sys.argv[1:] if argv is None else argv)
    if given[:1] == ["--"]:  # argparse takes it in some versions of Python
        del given[0]
    try:
        if not given:
            sys.stderr.write(MISSING_COMMAND_HELP)
            code = 2
        elif given[0] in VLLM_FLAG_COMMANDS:
            code = _run_serve_or_config(parser, given, begin)
        else:
            arguments = parser.parse_args(given)
            from elastic_daemon.cli.commands.operate import OPERATION_COMMANDS
            from elastic_daemon.cli.commands.status import COMMANDS

            code = {**COMMANDS, **OPERATION_COMMANDS}[arguments.command](arguments)
            sys.stdout.flush()
    except ElasticError as error:
        print(f"elastic-daemon: {error}", file=sys.stderr)
        code = error.exit_code
    except ImportError as error:
        if (error.name or "").partition(".")[0] != "watchdog":
            raise
        wrong = watchdog_conflict_error(error)
        print(f"elastic-daemon: {wrong}", file=sys.stderr)
        code = wrong.exit_code
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:  # the reader of our output has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    exit_process(code)
