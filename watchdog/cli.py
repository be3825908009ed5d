"""The `elastic-watchdog` command line: `run`, `status`, `simulate`, `device-plugin` and `completion`."""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from watchdog.device_plugin import format_env_entry
from watchdog.errors import OptionError, StartError, WatchdogError
from watchdog.nvml.monitor import NvmlPolicy
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import default_state_dir
from watchdog.policy.tracker import Mode
from watchdog.policy.verdict import VerdictPolicy
from watchdog.repair_client import SIMULATED_SOCKET_NAME, SYSTEM_SOCKET
from watchdog.simulate import add_simulate_parser, run_simulate
from watchdog.simulator import Simulator, SimulatorError, build_libraries, driver_environment
from watchdog.status import STATUS_STALE_S, read_status, render_status, status_age_s
from watchdog.system.completion import add_completion_command, generate_completion
from watchdog.system.import_path import prevent_shadowing_in_children
from watchdog.system.joined_flags import describe_joined_flag
from watchdog.system.linux import die_with_parent, has_controlling_terminal
from watchdog.system.logs import configure_logging, log
from watchdog.system.runtime_dir import configured_runtime_dir, default_runtime_dir
from watchdog.system.stop_signals import exit_on_stop_signal
from watchdog.system.terminal import EscapingArgumentParser, escape_unencodable_output, print_error
from watchdog.system.text_files import expand_user_path

RUN_EXAMPLES = """\
examples:
  elastic-watchdog run                               monitor this node's NVIDIA GPUs
  elastic-watchdog run --mode observe                log verdicts without enforcing them
  elastic-watchdog run --signals /etc/elastic-daemon/signals.toml
  elastic-watchdog run --simulated                   monitor the simulated GPUs of a daemon with --device cpu
The watchdog can start before the daemon and outlive it.
exit status: 0 after SIGTERM or SIGINT, 2 for an invalid flag, variable or signal table, 3 if it cannot start
"""

STATUS_EXAMPLES = """\
examples:
  elastic-watchdog status
  watch -n1 elastic-watchdog status
  elastic-watchdog status --json | jq '.gpus[] | select(.verdict != "ok")'
exit status: 0 if the watchdog is alive, 1 if its status is stale, 2 for bad arguments, 3 if there is no watchdog
"""

DEVICE_PLUGIN_EXAMPLES = """\
examples:
  elastic-watchdog device-plugin
  elastic-watchdog device-plugin --signals /etc/elastic-daemon/signals.toml
exit status: 0 on success, 2 for an invalid flag or signal table
"""

SERVICE_RUNTIME_DIR = Path("/run/elastic-daemon")  # as in systemd/elastic-watchdog.service
AGENT_RUNTIME_DIR = Path("/run/elastic-agent")  # as in systemd/elastic-agent.service

SIGNALS_HELP = "overrides for the signal table (TOML)"

POLICY_HELP = {
    "probation_s": "time without a fatal or confirmed signal after which a GPU is ok again",
    "min_ranks": "minimum number of ranks that stay in service, unless the daemon reports its own",
    "max_exclusions": "maximum number of failed GPUs removed from service per exclusion window",
    "exclusion_window_s": "time window for --max-exclusions",
    "quarantine_failures": "failures after which a GPU stays out until an operator releases it (0: never)",
    "quarantine_window_s": "time window for --quarantine-failures",
    "repeat_restarts": "rank hangs after which a GPU is drained (0: never)",
    "repeat_window_s": "time window for --repeat-restarts",
    "standstill_s": "time within which a stalled group with no rank to blame is rebuilt (0: never)",
}


def make_parser() -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = EscapingArgumentParser(
        prog="elastic-watchdog", description="Monitor GPUs and ranks, and report failures to the daemon."
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _add_run_parser(commands)
    status = commands.add_parser(
        "status",
        help="show the verdict and evidence for each GPU and rank",
        epilog=STATUS_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    status.add_argument(
        "--runtime-dir",
        type=expand_user_path,
        metavar="DIR",
        help="the daemon's runtime directory (default: the current user's, then the system service's)",
    )
    status.add_argument("--json", action="store_true", help="print the full status as JSON")
    add_simulate_parser(commands)
    plugin = commands.add_parser(
        "device-plugin",
        help="print the health-check setting for NVIDIA's Kubernetes device plugin",
        epilog=DEVICE_PLUGIN_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    plugin.add_argument("--signals", type=expand_user_path, metavar="FILE", help=SIGNALS_HELP)
    add_completion_command(commands, parser.prog)
    return parser


def _add_run_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    run = commands.add_parser(
        "run",
        help="run the watchdog",
        description="Monitor this node's GPUs and the daemon's ranks, and send verdicts to the daemon.",
        epilog=RUN_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    run.add_argument(
        "--runtime-dir",
        type=expand_user_path,
        default=configured_runtime_dir() or default_runtime_dir(),
        metavar="DIR",
        help="the daemon's runtime directory (default: %(default)s)",
    )
    run.add_argument(
        "--state-dir",
        type=expand_user_path,
        metavar="DIR",
        help="directory for persistent state (default: $STATE_DIRECTORY, or under ~/.local/state)",
    )
    modes = [mode.value for mode in Mode]
    run.add_argument("--mode", choices=modes, default="act", help="observe only logs verdicts (default: act)")
    run.add_argument("--signals", type=expand_user_path, metavar="FILE", help=SIGNALS_HELP)
    run.add_argument(
        "--poll-interval",
        type=float,
        default=NvmlPolicy.interval,
        metavar="S",
        help="time between NVML polls (default: %(default)s)",
    )
    driver = run.add_mutually_exclusive_group()
    driver.add_argument("--simulated", action="store_true", help="use the simulated driver in the runtime directory")
    driver.add_argument("--no-gpus", action="store_true", help="monitor only heartbeats, for a head without ranks")
    run.add_argument(
        "--repair-socket",
        type=expand_user_path,
        metavar="PATH",
        help=f"where to ask for GPU resets (default: {SYSTEM_SOCKET}, but not for simulated GPUs)",
    )
    run.add_argument("--parent", type=int, metavar="PID", help="exit with this process, which must be the parent")
    for name, text in POLICY_HELP.items():
        default = getattr(VerdictPolicy, name)
        unit = "S" if isinstance(default, float) else "N"
        run.add_argument(
            _policy_flag(name),
            dest=name,
            type=type(default),
            default=default,
            metavar=unit,
            help=f"{text} (%(default)s)",
        )


def _policy_flag(name: str) -> str:
    return f"--{name.removesuffix('_s').replace('_', '-')}"


def run_command(args: argparse.Namespace) -> int:
    if not has_controlling_terminal():
        # SIGHUP can then only be the daemon's reload, sent to all of its processes. Children inherit this.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    from watchdog.service import WatchdogService, WatchdogSettings

    if args.parent is not None:
        die_with_parent(args.parent)
    for name in POLICY_HELP:
        if not 0 <= (value := getattr(args, name)) < math.inf:
            raise OptionError(f"{_policy_flag(name)}: must be finite and not negative (got {value})")
    if not 0.02 <= args.poll_interval <= 60:
        raise OptionError(f"--poll-interval: must be from 0.02 to 60 seconds (got {args.poll_interval:g})")
    default_socket = args.runtime_dir / SIMULATED_SOCKET_NAME if args.simulated else SYSTEM_SOCKET
    settings = WatchdogSettings(
        args.runtime_dir,
        args.state_dir or default_state_dir(args.runtime_dir),
        load_signal_table(args.signals),
        Mode(args.mode),
        VerdictPolicy(**{name: getattr(args, name) for name in POLICY_HELP}),
        NvmlPolicy(interval=args.poll_interval),
        _simulated_driver_env(args.runtime_dir) if args.simulated else {},
        has_gpus=not args.no_gpus,
        repair_socket=args.repair_socket or default_socket,
        gpus_exist=lambda: not args.simulated or _simulated_gpus_exist(args.runtime_dir),
    )
    configure_logging()
    for reason in settings.table.warnings:
        log.warning("signal_field_without_effect", reason=reason)
    if args.state_dir is None and args.runtime_dir.absolute() in settings.state_dir.absolute().parents:
        log.warning("state_in_runtime_dir", directory=str(settings.state_dir), reason="no writable home directory")
    asyncio.run(WatchdogService(settings).run())
    return 0


def _simulated_driver_env(runtime_dir: Path) -> dict[str, str]:
    try:
        build_libraries(runtime_dir)
        return driver_environment(runtime_dir)
    except SimulatorError as error:
        raise StartError(f"--simulated: {error}") from error


def _simulated_gpus_exist(runtime_dir: Path) -> bool:
    try:
        with Simulator.open(runtime_dir) as simulator:
            return bool(simulator.list())
    except SimulatorError:  # no file, or one of another version, which the daemon replaces
        return False


def find_runtime_dir() -> Path:
    """Return the first of the user's, the service's and the agent's runtime directory that has a live watchdog.

    If none has, return the one with the newest status file.
    """
    candidates = default_runtime_dir(), SERVICE_RUNTIME_DIR, AGENT_RUNTIME_DIR
    return min(candidates, key=lambda directory: max(status_age_s(directory), STATUS_STALE_S))


def status_command(args: argparse.Namespace) -> int:
    status = read_status(args.runtime_dir)
    print(json.dumps(status, indent=1) if args.json else render_status(status))
    return 1 if status["age_s"] > STATUS_STALE_S else 0


def device_plugin_command(args: argparse.Namespace) -> int:
    print(format_env_entry(load_signal_table(args.signals)))
    return 0


def completion_command(args: argparse.Namespace) -> int:
    sys.stdout.write(generate_completion(make_parser(), args.shell))
    return 0


def main(argv: Sequence[str] | None = None) -> None:
    escape_unencodable_output()
    parser = make_parser()
    if (problem := describe_joined_flag(sys.argv[1:] if argv is None else argv)) is not None:
        parser.error(problem)
    args = parser.parse_args(argv)
    if args.command in ("status", "simulate"):
        args.runtime_dir = args.runtime_dir or configured_runtime_dir() or find_runtime_dir()
    if argv is None and args.command == "run":  # with `argv`, the process belongs to the caller
        exit_on_stop_signal()
        prevent_shadowing_in_children("watchdog")
    commands: dict[str, Callable[[argparse.Namespace], int]] = {
        "run": run_command,
        "status": status_command,
        "simulate": run_simulate,
        "device-plugin": device_plugin_command,
        "completion": completion_command,
    }
    try:
        code = commands[args.command](args)
        sys.stdout.flush()
    except WatchdogError as error:
        print_error(f"elastic-watchdog: {error}")
        code = error.exit_code
    except KeyboardInterrupt:
        code = 130
    except BrokenPipeError:  # for example `| head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 141
    sys.exit(code)


if __name__ == "__main__":
    main()
