"""The entry point of `elastic-daemon`: parses the command line and runs the command.

Commands are imported on use, because `serve` and `agent` import most of the daemon and `plan` imports numpy.
"""

import gc
import os
import sys
from collections.abc import Sequence

from elastic_daemon.cli.client_arguments import CLIENT_COMMANDS, make_client_parser
from elastic_daemon.errors import ConfigError, ElasticError, explain_import_errors
from watchdog.system.completion import generate_completion
from watchdog.system.exit import exit_process
from watchdog.system.joined_flags import describe_joined_flag
from watchdog.system.terminal import escape_unencodable_output, print_error

MISSING_COMMAND_HELP = """\
elastic-daemon: a command is required. To get started:
  elastic-daemon drill          kill a rank under load, in your daemon or a small temporary one
  elastic-daemon serve MODEL    serve a Mixture-of-Experts model (directory, Hugging Face id, s3://)
  elastic-daemon --help         list all commands
"""

VLLM_FLAG_COMMANDS = ("serve", "config")

GC_THRESHOLD = 100_000
"""Allocations. A client command makes fewer, nearly all of them by imports."""

UNUSED_HTTP_MODULES = ("httpx._main", "httpcore._sync.http2", "httpcore._async.http2")


def main(argv: Sequence[str] | None = None) -> None:
    """Run a command and exit with its status."""
    escape_unencodable_output()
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
            else:
                code = _run_client_command(argv) if argv[0] in CLIENT_COMMANDS else _run_command(argv)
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


def _run_client_command(argv: list[str]) -> int:
    from elastic_daemon import patches

    gc.set_threshold(GC_THRESHOLD)
    if patches.claim("process.lean_httpx"):
        for name in UNUSED_HTTP_MODULES:
            sys.modules.setdefault(name, None)  # type: ignore[arg-type]  # its import now raises ImportError
    args = make_client_parser().parse_args(argv)
    if args.command == "status":
        from elastic_daemon.cli.commands.status import run_status

        return run_status(args)
    if args.command == "events":
        from elastic_daemon.cli.commands.events import run_events

        return run_events(args)
    if args.command == "bundle":
        from elastic_daemon.cli.commands.bundle import run_bundle

        return run_bundle(args)
    from elastic_daemon.cli.commands.operate import OPERATION_COMMANDS

    return OPERATION_COMMANDS[args.command](args)


def _run_command(argv: list[str]) -> int:
    from elastic_daemon.cli.arguments import make_parser

    parser = make_parser()
    if argv[0] in VLLM_FLAG_COMMANDS:
        from elastic_daemon.cli.commands.serve_or_config import run_serve_or_config

        return run_serve_or_config(parser, argv)
    args = parser.parse_args(argv)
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
        from elastic_daemon.cli.plan.command import run_plan

        return run_plan(args)
    from elastic_daemon.cli.drill.command import run_drill_command

    return run_drill_command(args)
