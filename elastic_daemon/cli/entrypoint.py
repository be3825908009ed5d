"""The entry point of `elastic-daemon`: parses the command line and runs the command.

Commands are imported on use, because `serve` and `agent` import most of the daemon and `plan` imports numpy.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace

from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.commands.config import show_config
from elastic_daemon.cli.commands.serve_argv import daemon_flags, find_help_query, parse_serve_argv, show_help
from elastic_daemon.cli.commands.serve_multinode import MultiNodeArgs, multinode_flags, parse_multinode_flags
from elastic_daemon.concurrency import exit_process
from elastic_daemon.errors import ConfigError, ElasticError, explain_import_errors
from elastic_daemon.settings.early_flags import partition_flags
from elastic_daemon.settings.resolve import add_config_locations
from elastic_daemon.settings.sources import SettingsSources
from watchdog.system.completion import generate_completion
from watchdog.system.joined_flags import describe_joined_flag
from watchdog.system.terminal import escape_unencodable_output, print_error

ServeFunction = Callable[[SettingsSources], int]

MISSING_COMMAND_HELP = """\
elastic-daemon: a command is required. To get started:
  elastic-daemon drill          kill a rank under load, in your daemon or a small temporary one
  elastic-daemon serve MODEL    serve a Mixture-of-Experts model (a directory or Hugging Face id)
  elastic-daemon --help         list all commands
"""

NON_SETTING_ARGS = ("command", "print_config", "json")

HEAD_ONLY_SETTINGS = frozenset(
    {"survive_hosts", "agents", "accelerator_type", "ranks_per_host", "leader_lease", "evict_workers", "health_port"}
)

VLLM_FLAG_COMMANDS = ("serve", "config")


def main(argv: Sequence[str] | None = None, serve: ServeFunction | None = None) -> None:
    """Run a command and exit with its status. `serve` replaces `run_serve`, in a daemon that is already running."""
    escape_unencodable_output()
    parser = make_parser()
    argv = list(sys.argv[1:] if argv is None else argv)
    if argv[:1] == ["--"]:  # only some Python versions accept it in argparse
        del argv[0]
    try:
        with explain_import_errors():
            if (problem := describe_joined_flag(argv)) is not None:
                raise ConfigError(problem)
            if not argv:
                sys.stderr.write(MISSING_COMMAND_HELP)
                code = 2
            elif argv[0] in VLLM_FLAG_COMMANDS:
                code = _run_serve_or_config(parser, argv, serve)
            else:
                code = _run_command(parser, parser.parse_args(argv))
                sys.stdout.flush()
    except ElasticError as error:
        print_error(f"elastic-daemon: {error}")
        code = error.exit_code
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:  # the reader, such as `head`, closed the pipe
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    exit_process(code)


def _run_command(parser: argparse.ArgumentParser, args: argparse.Namespace) -> int:
    if args.command == "completion":
        sys.stdout.write(generate_completion(parser, args.shell))
        return 0
    if args.command == "agent":
        from elastic_daemon.cli.commands.agent import run_agent

        return run_agent(args)
    if args.command == "gateway":
        from elastic_daemon.cli.commands.gateway import run_gateway_command

        return run_gateway_command(args)
    if args.command == "check-upgrade":
        from elastic_daemon.cli.commands.check_upgrade import run_check_upgrade

        return run_check_upgrade(args.url)
    if args.command == "plan":
        from elastic_daemon.cli.commands.plan import run_plan

        return run_plan(args)
    if args.command == "drill":
        from elastic_daemon.cli.drill.command import run_drill_command

        return run_drill_command(args)
    from elastic_daemon.cli.commands.operate import OPERATION_COMMANDS
    from elastic_daemon.cli.commands.status import run_events, run_status

    return {"status": run_status, "events": run_events, **OPERATION_COMMANDS}[args.command](args)


def _run_serve_or_config(parser: argparse.ArgumentParser, argv: list[str], serve: ServeFunction | None) -> int:
    """Run one of the two commands that also accept vLLM's flags."""
    command, *words = argv
    own_flags = daemon_flags(parser, command)
    if (query := find_help_query(words)) is not None:
        return show_help(query, own_flags.values())
    parsed = parse_serve_argv(words, own_flags)
    args, engine_flags = parser.parse_known_args([command, *parsed.flags])
    if parsed.model is not None:
        args.model = parsed.model
    show_only = command == "config" or "print_config" in args
    try:
        sources = _build_sources(args, engine_flags)
        if (multinode := _apply_multinode_flags(args, engine_flags)) is not None:
            sources = replace(_build_sources(args, multinode.other_flags), consumed_flags=multinode_flags())
        loaded = sources.load()
    except ConfigError:
        if not show_only and serve is None:
            _drain_previous_daemon()
        raise
    if multinode is not None and multinode.is_worker:
        if not show_only:
            return run_worker_node(multinode, args)
    elif (index := parsed.model_candidate) is not None and "model" not in loaded.explicit:
        return _run_serve_or_config(parser, [command, words[index], *words[:index], *words[index + 1 :]], serve)
    if show_only:
        return show_config(loaded, as_json="json" in args)
    from elastic_daemon.cli.commands.serve import run_serve

    return (serve or run_serve)(sources)


def run_worker_node(multinode: MultiNodeArgs, args: argparse.Namespace) -> int:
    """Run `serve` as an agent. The head node supplies the model and the engine flags."""
    from elastic_daemon.cli.commands.agent import AgentOptions, join_head_node

    loaded = _build_sources(args).load()
    settings, name, lb = loaded.settings, socket.gethostname(), multinode.external_lb
    if settings.hosts_key is None:
        raise ConfigError("a worker node requires the head node's --hosts-key to authenticate. See docs/hosts.md.")
    assert multinode.head_address is not None
    if lb is not None and lb.rank is not None:  # other ranks' agents may run on the same machine
        name = f"{name}-rank{lb.rank}"
        if "runtime_dir" not in loaded.explicit and "RUNTIME_DIRECTORY" not in os.environ:
            runtime_dir = settings.runtime_dir.with_name(f"{settings.runtime_dir.name}-rank{lb.rank}")
            settings = settings.model_copy(update={"runtime_dir": runtime_dir})
    ports = () if lb is None else (settings.port, *settings.more_ports)
    options = AgentOptions(head_timeout_s=settings.head_timeout if "head_timeout" in loaded.explicit else None)
    return join_head_node(settings, multinode.head_address, multinode.local_ranks, name, ports, options)


def _build_sources(args: argparse.Namespace, engine_flags: Sequence[str] = ()) -> SettingsSources:
    flags = {name: value for name, value in vars(args).items() if name not in NON_SETTING_ARGS}
    return SettingsSources({**flags, "engine_flags": tuple(engine_flags)} if engine_flags else flags)


def _apply_multinode_flags(args: argparse.Namespace, engine_flags: Sequence[str]) -> MultiNodeArgs | None:
    """Translate vLLM's multi-node flags from all sources into settings in `args`. Raises ConfigError."""
    sources = _build_sources(args)
    loaded = sources.load_partial("data_parallel_size")
    explicit = loaded.explicit
    ranks = loaded.settings.data_parallel_size if "data_parallel_size" in explicit else None
    flags = (*sources.find_vllm_flags(multinode_flags()), *engine_flags)
    on_command_line, _ = partition_flags(engine_flags, multinode_flags())
    try:
        multinode = parse_multinode_flags(
            flags, ranks, has_key="hosts_key" in explicit, from_config=not on_command_line
        )
    except ConfigError as error:
        raise ConfigError(add_config_locations(str(error), explicit)) from error
    if multinode is None:
        return None
    if multinode.external_lb is not None:
        settings = sources.load_partial("port", "more_ports").settings
        if "host" not in explicit:
            args.host = "0.0.0.0"  # the load balancer is remote and expects vLLM's default
        if "ignore_rank_header" not in explicit:
            args.ignore_rank_header = True  # the load balancer numbers each server's ranks from 0
        if more_ports := multinode.external_lb.more_ports(settings.port):
            args.more_ports = ",".join(map(str, dict.fromkeys((*more_ports, *settings.more_ports))))
    if multinode.is_worker:  # unset head node settings, which are invalid without --hosts-listen
        vars(args).update(dict.fromkeys(explicit.keys() & HEAD_ONLY_SETTINGS))
    elif multinode.head_address is not None:
        derived = {"hosts_listen": multinode.head_address, "local_ranks": multinode.local_ranks}
        # The daemon's own flags take precedence over vLLM flags from the file or the environment.
        vars(args).update(derived if on_command_line else derived | vars(args))
    return multinode


def _drain_previous_daemon() -> None:
    """Gracefully stop a daemon that outlived a service restart with invalid settings, so that it loses no request."""
    from elastic_daemon.head.master.systemd_shim import find_service_context, stop_detached_daemon

    if (service := find_service_context(os.environ)) is not None:
        stop_detached_daemon(service, os.environ)
