"""Command line: `elastic-watchdog run | status | simulate | completion`."""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import fields, replace
from pathlib import Path

from watchdog.errors import OptionError, StartError, WatchdogError
from watchdog.nvml.monitor import NvmlPolicy
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import default_state_dir
from watchdog.policy.tracker import Mode
from watchdog.policy.verdict import VerdictPolicy
from watchdog.simulate import add_simulate_parser, run_simulate
from watchdog.simulator import Simulator, SimulatorError, driver_environment
from watchdog.status import STATUS_STALE_S, read_status, render_status, status_age_s
from watchdog.system.completion import add_completion_command, generate_completion
from watchdog.system.linux import die_with_parent, has_controlling_terminal
from watchdog.system.logs import configure_logging, log
from watchdog.system.runtime_dir import default_runtime_dir
from watchdog.system.text_files import expand_user_path

RUN_EXAMPLES = """\
examples:
  elastic-watchdog run                               this machine's NVIDIA GPUs
  elastic-watchdog run --mode observe                judge and log, never have the daemon act
  elastic-watchdog run --signals /etc/elastic-daemon/signals.toml
  elastic-watchdog run --simulated                   the simulated GPUs of a daemon with --device cpu
The watchdog may be started before the daemon, and outlives it: it waits.
exit status: 0 after SIGTERM or SIGINT, 2 for a bad option, variable or table of signals, 3 when it cannot start
"""

STATUS_EXAMPLES = """\
examples:
  elastic-watchdog status
  watch -n1 elastic-watchdog status
  elastic-watchdog status --json | jq '.gpus[] | select(.verdict != "ok")'
exit status: 0 while the watchdog is alive, 1 when it does not move any more, 2 for bad arguments, 3 when there is none
"""

SERVICE_RUNTIME_DIR = Path("/run/elastic-daemon")
"""As systemd/elastic-watchdog.service has it."""

AGENT_RUNTIME_DIR = Path("/run/elastic-agent")
"""As systemd/elastic-agent.service has it."""

POLICY_HELP = {
    "probation_s": "a GPU is ok again after so long without a fatal or confirmed signal",
    "min_ranks": "ranks that must stay in service; the daemon's own number wins",
    "max_exclusions": "GPUs taken from ranks for a failure at the most per window",
    "exclusion_window_s": "length of that window",
    "quarantine_failures": "failures after which a GPU needs an operator's release (0: never)",
    "quarantine_window_s": "length of that window",
    "repeat_restarts": "hung ranks after which their GPU is drained (0: never)",
    "repeat_window_s": "length of that window",
    "standstill_s": "a group that stands still, with no rank to blame, is built anew within this time (0: never)",
}


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="elastic-watchdog", description="Watches GPUs and ranks from outside and tells the daemon which are bad."
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _add_run_parser(commands)
    status = commands.add_parser(
        "status",
        help="show each GPU and rank with evidence and verdict",
        epilog=STATUS_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    status.add_argument(
        "--runtime-dir",
        type=expand_user_path,
        metavar="DIR",
        help="runtime directory of the daemon (default: that of your own, else of the system's service)",
    )
    status.add_argument("--json", action="store_true", help="all that is known, as JSON")
    add_simulate_parser(commands)
    add_completion_command(commands, parser.prog)
    return parser


def _add_run_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    run = commands.add_parser(
        "run",
        help="watch",
        description="Watch this machine's GPUs and the daemon's ranks, and report verdicts to the daemon.",
        epilog=RUN_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _add_runtime_dir_argument(run)
    run.add_argument(
        "--state-dir",
        type=expand_user_path,
        metavar="DIR",
        help="what outlives a restart (default: $STATE_DIRECTORY, else in ~/.local/state)",
    )
    run.add_argument(
        "--mode",
        choices=[mode.value for mode in Mode],
        default="act",
        help="observe: nothing is acted on (default: act)",
    )
    run.add_argument("--signals", type=expand_user_path, metavar="FILE", help="changes to the table of signals (TOML)")
    run.add_argument(
        "--poll-interval", type=float, default=NvmlPolicy.interval, metavar="S", help="default: %(default)s"
    )
    run.add_argument("--simulated", action="store_true", help="ask the simulated driver of the runtime directory")
    run.add_argument("--parent", type=int, metavar="PID", help="end with this process, which must be the parent")
    for name, text in POLICY_HELP.items():
        default = getattr(VerdictPolicy(), name)
        unit = "S" if isinstance(default, float) else "N"
        run.add_argument(
            f"--{name.removesuffix('_s').replace('_', '-')}",
            dest=name,
            type=type(default),
            default=default,
            metavar=unit,
            help=f"{text} (%(default)s)",
        )


def _add_runtime_dir_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--runtime-dir",
        type=expand_user_path,
        default=default_runtime_dir(),
        metavar="DIR",
        help="runtime directory of the daemon (default: %(default)s)",
    )


def run_command(arguments: argparse.Namespace) -> int:
    _ignore_sighup_if_detached()
    from watchdog.service import WatchdogService, WatchdogSettings

    if arguments.parent is not None:
        die_with_parent(arguments.parent)
    policy = VerdictPolicy(**{name: getattr(arguments, name) for name in POLICY_HELP})
    for one in fields(policy):
        if not 0 <= getattr(policy, one.name) < math.inf:
            raise OptionError(f"--{one.name.removesuffix('_s').replace('_', '-')}: must be finite and not negative")
    if not 0.02 <= arguments.poll_interval <= 60:
        raise OptionError(f"--poll-interval: from 0.02 to 60 seconds, not {arguments.poll_interval:g}")
    settings = WatchdogSettings(
        arguments.runtime_dir,
        arguments.state_dir or default_state_dir(arguments.runtime_dir),
        table := load_signal_table(arguments.signals),
        Mode(arguments.mode),
        policy,
        replace(NvmlPolicy(), interval=arguments.poll_interval),
        _simulated_driver_env(arguments.runtime_dir) if arguments.simulated else {},
    )
    configure_logging()
    for reason in table.warnings:
        log.warning("signal_field_without_effect", reason=reason)
    if arguments.state_dir is None and arguments.runtime_dir.absolute() in settings.state_dir.absolute().parents:
        log.warning("state_in_runtime_dir", directory=str(settings.state_dir), reason="there is no home to write to")

    async def serve() -> None:
        await WatchdogService(settings).run()

    asyncio.run(serve())
    return 0


def _ignore_sighup_if_detached() -> None:
    """Without a terminal that could close, SIGHUP is the daemon's reload, sent to all. Children inherit this."""
    if not has_controlling_terminal():
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def _simulated_driver_env(runtime_dir: Path) -> dict[str, str]:
    try:
        Simulator.open(runtime_dir).close()
        return driver_environment(runtime_dir)
    except SimulatorError as error:
        raise StartError(f"--simulated: {error}") from error


def find_runtime_dir() -> Path:
    """Where the user's own watchdog tells what it sees, else where the system's service does, or its agent's.

    One that has ended leaves its file, which counts only where the service has none.
    """
    places = default_runtime_dir(), SERVICE_RUNTIME_DIR, AGENT_RUNTIME_DIR
    return min(places, key=lambda place: max(status_age_s(place), STATUS_STALE_S))  # the first one that lives


def status_command(arguments: argparse.Namespace) -> int:
    found = read_status(arguments.runtime_dir or find_runtime_dir())
    print(json.dumps(found, indent=1) if arguments.json else render_status(found))
    return 1 if found["age_s"] > STATUS_STALE_S else 0


def completion_command(arguments: argparse.Namespace) -> int:
    sys.stdout.write(generate_completion(make_parser(), arguments.shell))
    return 0


def main(argv: Sequence[str] | None = None) -> None:
    arguments = make_parser().parse_args(argv)
    commands = {
        "run": run_command,
        "status": status_command,
        "simulate": run_simulate,
        "completion": completion_command,
    }
    try:
        code = commands[arguments.command](arguments)
        sys.stdout.flush()
    except WatchdogError as error:
        print(f"elastic-watchdog: {error}", file=sys.stderr)
        code = error.exit_code
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:  # the reader of our output has seen enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    sys.exit(code)


if __name__ == "__main__":
    main()
