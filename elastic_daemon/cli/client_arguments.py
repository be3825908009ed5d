"""The arguments of the commands that talk to a running daemon.

Scripts call these often, so they have a parser of their own, which imports none of the daemon's settings.
"""

from __future__ import annotations

import argparse
import math
import re
from pathlib import Path
from typing import Any, Final

from elastic_daemon import __version__
from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS
from watchdog.system.terminal import EscapingArgumentParser
from watchdog.system.text_files import expand_user_path

CLIENT_COMMANDS: Final = frozenset({
    "status", "events", "bundle", "scale", "drain", "exclude", "release", "automation", "autoscale", "reload",
})  # fmt: skip

SERVICE_RUNTIME_DIR, SERVICE_STATE_DIR = Path("/run/elastic-daemon"), Path("/var/lib/elastic-daemon")
SERVICE_CONFIG: Final = Path("/etc/elastic-daemon/elastic-daemon.toml")
"""These must match systemd/elastic-daemon.service."""

Subparsers = argparse._SubParsersAction  # argparse has no public name for this type

STATUS_EXAMPLES = """\
examples:
  elastic-daemon status                                  the daemon in the default runtime directory
  elastic-daemon status --url http://127.0.0.1:8000
  elastic-daemon status --url https://gpu-host:8000 --cacert ca.pem
  elastic-daemon status --url https://gpu-host:8000 --cert operator.pem --cert-key operator-key.pem
  elastic-daemon status --json | jq .last_recovery.seconds
  elastic-daemon status --watch                          refresh until Ctrl-C
  elastic-daemon status --watch 5 --json >> status.jsonl
exit status: 0 serving (ok, degraded, recovering); 1 not serving; 2 invalid arguments; 3 daemon unreachable
"""

EVENTS_EXAMPLES = """\
examples:
  elastic-daemon events
  elastic-daemon events --follow | grep rank_excluded
  elastic-daemon events --json | jq 'select(.event == "verdict")'
  elastic-daemon events --url http://127.0.0.1:8000
exit status: 0 success; 2 invalid arguments; 3 daemon unreachable (with --follow: for a minute)
"""

BUNDLE_EXAMPLES = """\
examples:
  elastic-daemon bundle --output incident.tar.gz         also works when the daemon is down
The archive has versions, settings, status, events, recoveries and the GPUs' evidence, but no key and no prompt.
exit status: 0 written; 2 invalid arguments, the file cannot be written, or it was, but the settings are invalid
"""

OPERATION_EXIT_HELP = (
    "exit status: 0 done; 1 rejected, failed or rolled back; 2 invalid arguments; 3 daemon unreachable"
)

SCALE_EXAMPLES = f"""\
examples:
  elastic-daemon scale 3                                 remove a degraded rank, else the highest
  elastic-daemon scale 3 --retire 1                      remove rank 1
  elastic-daemon scale 6 --timeout 600 --no-wait
  ELASTIC_ADMIN_KEY=… elastic-daemon scale 4 --url http://10.0.0.5:8000
Requests are moved, not aborted. A failed operation is rolled back. The new size persists across restarts.
With `--autoscale on`, it pauses autoscaling until `elastic-daemon autoscale on`.
{OPERATION_EXIT_HELP}"""

DRAIN_EXAMPLES = f"""\
examples:
  elastic-daemon drain 2                                 move its requests and experts, then stop it
  elastic-daemon drain 2 --timeout 30
The rank stays out of service until `elastic-daemon release 2`.
{OPERATION_EXIT_HELP}"""

EXCLUDE_EXAMPLES = f"""\
examples:
  elastic-daemon exclude 2                               treat rank 2 as crashed
The rank stays out of service until `elastic-daemon release 2`.
{OPERATION_EXIT_HELP}"""

RELEASE_EXAMPLES = f"""\
examples:
  elastic-daemon release 2                               let a drained or excluded rank rejoin
  elastic-daemon release GPU-5d0a1f6c-0000-0000-0000-000000000002
                                                         end this GPU's quarantine
{OPERATION_EXIT_HELP}"""

AUTOMATION_EXAMPLES = f"""\
examples:
  elastic-daemon automation                              show the current state
  elastic-daemon automation off                          for maintenance: restore no rank, act on no verdict
  elastic-daemon automation on
The daemon still recovers from process exits while automation is off. A restart of the ranks turns it back on.
{OPERATION_EXIT_HELP}"""

AUTOSCALE_EXAMPLES = f"""\
examples:
  elastic-daemon autoscale                               show demand, size and GPU-hours saved
  elastic-daemon autoscale off                           pause: keep the current size
  elastic-daemon autoscale on                            resume, also after a manual scale
The daemon must run with `--autoscale on` or `advise`; this command does not change that mode.
{OPERATION_EXIT_HELP}"""

RELOAD_EXAMPLES = f"""\
examples:
  elastic-daemon reload                                  after editing the settings or a key file
It prints the settings that were applied, and those that need a restart. Invalid settings change nothing.
{OPERATION_EXIT_HELP}"""


def make_client_parser() -> argparse.ArgumentParser:
    parser, commands = make_root_parser()
    add_client_commands(commands)
    return parser


def make_root_parser() -> tuple[argparse.ArgumentParser, Subparsers[argparse.ArgumentParser]]:
    parser: argparse.ArgumentParser = EscapingArgumentParser(
        prog="elastic-daemon", description="Keeps large Mixture-of-Experts models serving when GPUs fail."
    )
    parser.add_argument("--version", action="version", version=__version__)
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    return parser, commands


def add_client_commands(commands: Subparsers[argparse.ArgumentParser]) -> None:
    status = add_command(commands, "status", "show the state of a daemon or gateway, or why it exited", STATUS_EXAMPLES)
    add_connection_arguments(status)
    status.add_argument("--json", action="store_true", help="print the raw /health response")
    status.add_argument(
        "--watch", nargs="?", type=parse_seconds, const=1.0, metavar="S", help="refresh every S seconds (default: 1)"
    )

    _add_operation_commands(commands)

    events = add_command(commands, "events", "print the event log, oldest first", EVENTS_EXAMPLES)
    add_connection_arguments(events)
    events.add_argument("--follow", "-f", action="store_true", help="stream new events, also across a restart")
    events.add_argument("--json", action="store_true", help="print one JSON object per line")

    bundle = add_command(commands, "bundle", "collect what a bug report or a GPU's vendor needs", BUNDLE_EXAMPLES)
    add = bundle.add_argument
    add("--output", "-o", type=expand_user_path, required=True, metavar="FILE", help="a .tar.gz or .zip file to write")
    add_connection_arguments(bundle)
    for command in (status, events, bundle):
        state_help = "the state directory of a daemon that is down, if it had this flag"
        command.add_argument("--state-dir", type=expand_user_path, metavar="DIR", help=state_help)


def add_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, summary: str, examples: str, **kwargs: Any
) -> argparse.ArgumentParser:
    return commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.",
        epilog=examples,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
        **kwargs,
    )


def add_connection_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--runtime-dir",
        type=expand_user_path,
        metavar="DIR",
        help="the daemon's runtime directory (default: $ELASTIC_RUNTIME_DIR, your own daemon's, or the service's)",
    )
    parser.add_argument("--url", help="connect over HTTP instead, e.g. http://127.0.0.1:8000")
    for flag, meaning in (
        ("--cacert", "trust only the CAs in this PEM file"),
        ("--cert", "client certificate (PEM)"),
        ("--cert-key", "private key, if not in the --cert file"),
    ):
        text = f"https: {meaning} (default: ${CLIENT_TLS_ENV_VARS[flag]})"
        parser.add_argument(flag, type=expand_user_path, metavar="FILE", help=text)


def _add_operation_commands(commands: Subparsers[argparse.ArgumentParser]) -> None:
    scale = add_command(commands, "scale", "change the number of ranks", SCALE_EXAMPLES)
    scale.add_argument("ranks", type=_parse_rank_count, metavar="N", help="new number of ranks")
    scale.add_argument(
        "--retire", type=_parse_ranks, metavar="RANK[,RANK]", help="ranks to remove (default: automatic)"
    )
    drain = add_command(commands, "drain", "remove a rank gracefully", DRAIN_EXAMPLES)
    exclude = add_command(commands, "exclude", "remove a rank immediately", EXCLUDE_EXAMPLES)
    for parser in (drain, exclude):
        parser.add_argument("rank", type=_parse_rank, metavar="RANK")
    release = add_command(commands, "release", "return a rank or a quarantined GPU to service", RELEASE_EXAMPLES)
    release.add_argument("what", type=_parse_rank_or_gpu, metavar="RANK|GPU", help="a rank number or GPU UUID")
    for parser in (scale, drain, exclude, release):
        add = parser.add_argument
        timeout_help = "roll back after S seconds (default: 120, longer while ranks start)"
        add("--timeout", type=parse_seconds, metavar="S", help=timeout_help)
        add("--no-wait", action="store_true", help="return once the daemon has accepted the operation")
        add_connection_arguments(parser)
        add("--json", action="store_true", help="print the operation's report as JSON")

    automation = add_command(commands, "automation", "turn automatic actions on or off", AUTOMATION_EXAMPLES)
    autoscale = add_command(commands, "autoscale", "show, pause or resume autoscaling", AUTOSCALE_EXAMPLES)
    for parser in (automation, autoscale):
        parser.add_argument("switch", nargs="?", choices=("on", "off"), help="default: show the current state")
    reload = add_command(commands, "reload", "read the settings again, and report what changed", RELOAD_EXAMPLES)
    for parser in (automation, autoscale, reload):
        add_connection_arguments(parser)
        parser.add_argument("--json", action="store_true", help="print the raw response")


def _parse_rank(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,6}", text):
        raise argparse.ArgumentTypeError(f"expected a rank number, got {text!r}")
    return int(text)


def _parse_rank_count(text: str) -> int:
    if (count := _parse_rank(text)) < 1:
        raise argparse.ArgumentTypeError("expected at least 1 rank")
    return count


def _parse_ranks(text: str) -> list[int]:
    return [_parse_rank(part.strip()) for part in text.split(",")]


def _parse_rank_or_gpu(text: str) -> int | str:
    if re.fullmatch(r"(?:GPU|MIG)-[\w-]+", text, re.IGNORECASE):
        return text
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected a rank number or a GPU UUID (GPU-…), got {text!r}")
    return _parse_rank(text)


def parse_seconds(text: str) -> float:
    if not 0 < (seconds := float_or_nan(text)) <= 86_400:
        raise argparse.ArgumentTypeError(f"expected seconds, above 0 and at most 86400, got {text!r}")
    return seconds


def float_or_nan(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan
