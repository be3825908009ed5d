"""The settings as arguments of `elastic-daemon serve`.

Arguments of `elastic-daemon plan`.

Arguments of `elastic-daemon agent`.

Arguments of the commands that give orders, and what the arguments of all commands have in common.

How often GPUs fail and how soon they are back, where nobody says it. Apart, so that no command waits for numpy.
"""

from __future__ import annotations

import argparse
import math
import re
import socket
from enum import Enum
from pathlib import Path
from typing import Any, Final, get_args

from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS
from elastic_daemon.settings.reference import SETTINGS_WITHOUT_FLAG, SettingInfo, all_settings
from elastic_daemon.settings.resolve import to_env_var, to_flag
from elastic_daemon.settings.schema import Device, Settings, default_device
from watchdog.system.runtime_dir import default_runtime_dir

DEFAULT_MTBF_HOURS: Final = 50_000.0
"""Of one GPU with its share of host and network: 419 unexpected interruptions in 54 days of 16,384 H100 ("The Llama 3
Herd of Models", arXiv 2407.21783, section 3.3.4) are one in 50,700 hours of a GPU. Faults of the GPUs themselves were
six in ten of them."""

DEFAULT_REPAIR_HOURS: Final = 24.0
"""Until a lost GPU, or another in its place, serves again. An assumption: a reset takes minutes, a new part days."""

DEFAULT_RECOVERY_S: Final = 1.0
"""Pause of a shrink or a rejoin. An assumption on the safe side: `elastic-daemon drill` measures yours."""

WEIGHT_LOAD_BYTES_PER_S: Final = 1.8e9
"""Weights that a GPU gets in each second of a start, with the checkpoint in the page cache: a rank with 31 GB served
again 17 s after its SIGKILL (docs/performance.md)."""


Subparsers = argparse._SubParsersAction  # argparse has no public name for it

OPERATION_EXIT_HELP = """\
exit status: 0 done; 1 refused, failed or undone; 2 bad arguments; 3 when no daemon answers
"""

SCALE_EXAMPLES = f"""\
examples:
  elastic-daemon scale 3                                 one of four leaves: a degraded one, else the highest
  elastic-daemon scale 3 --retire 1                      rank 1 leaves
  elastic-daemon scale 6 --timeout 600 --no-wait
  ELASTIC_ADMIN_KEY=… elastic-daemon scale 4 --url http://10.0.0.5:8000
Requests move, none is aborted. What fails is undone. The daemon remembers the number over a restart.
{OPERATION_EXIT_HELP}"""

DRAIN_EXAMPLES = f"""\
examples:
  elastic-daemon drain 2                                 move its requests and experts away, then let it go
  elastic-daemon drain 2 --timeout 30
It stays out until `elastic-daemon release 2`.
{OPERATION_EXIT_HELP}"""

EXCLUDE_EXAMPLES = f"""\
examples:
  elastic-daemon exclude 2                               give it up at once, as if it had died
It stays out until `elastic-daemon release 2`.
{OPERATION_EXIT_HELP}"""

RELEASE_EXAMPLES = f"""\
examples:
  elastic-daemon release 2                               rank 2, drained or excluded before, may come back
  elastic-daemon release GPU-5d0a1f6c-0000-0000-0000-000000000002
                                                         this GPU may leave quarantine
{OPERATION_EXIT_HELP}"""

AUTOMATION_EXAMPLES = f"""\
examples:
  elastic-daemon automation                              is it on?
  elastic-daemon automation off                          maintenance: restore nothing, act on no verdict
  elastic-daemon automation on
While it is off, the death of a process is still recovered from. It is on again after a restart.
{OPERATION_EXIT_HELP}"""


UPGRADE_EXAMPLES = f"""\
examples:
  elastic-daemon upgrade                                 after another version was installed
Ranks and their weights stay, and no request is lost. Ranks and front end keep the code that they have until the service
is restarted. It is refused where both versions cannot talk to each other.
{OPERATION_EXIT_HELP}"""


def add_operation_commands(commands: Subparsers[argparse.ArgumentParser]) -> None:
    scale = add_command(commands, "scale", "serve with another number of ranks", SCALE_EXAMPLES)
    scale.add_argument("ranks", type=_parse_rank_count, metavar="N", help="ranks to serve with")
    scale.add_argument(
        "--retire", type=_parse_ranks, metavar="RANK[,RANK]", help="who leaves (default: the daemon chooses)"
    )
    _add_operation_arguments(scale)

    drain = add_command(commands, "drain", "take a rank out in order", DRAIN_EXAMPLES)
    exclude = add_command(commands, "exclude", "take a rank out at once", EXCLUDE_EXAMPLES)
    for parser in (drain, exclude):
        parser.add_argument("rank", type=_parse_rank, metavar="RANK")
        _add_operation_arguments(parser)

    release = add_command(commands, "release", "let a rank, or a GPU in quarantine, come back", RELEASE_EXAMPLES)
    release.add_argument("what", type=_parse_rank_or_gpu, metavar="RANK|GPU", help="a rank, or the UUID of a GPU")
    _add_operation_arguments(release)

    automation = add_command(commands, "automation", "switch what the daemon does by itself", AUTOMATION_EXAMPLES)
    automation.add_argument("switch", nargs="?", choices=("on", "off"), help="default: show whether it is on")
    add_connection_arguments(automation)
    automation.add_argument("--json", action="store_true", help="print the answer as it is")

    upgrade = add_command(commands, "upgrade", "supervise with the version that is installed now", UPGRADE_EXAMPLES)
    add_connection_arguments(upgrade)
    upgrade.add_argument("--json", action="store_true", help="print the answer as it is")


def add_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, summary: str, examples: str
) -> argparse.ArgumentParser:
    return commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}.",
        epilog=examples,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )


def add_connection_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--runtime-dir",
        type=_parse_path,
        metavar="DIR",
        help="runtime directory of the daemon (default: that of your own, else of the system's service)",
    )
    parser.add_argument("--url", help="ask a daemon over HTTP instead, e.g. http://127.0.0.1:8000")
    for flag, meaning in (
        ("--cacert", "trust the authorities in this file (PEM), and no others"),
        ("--cert", "file with the certificate (PEM) for a daemon that asks its clients for one"),
        ("--cert-key", "file with the private key of --cert; without it, it is in the same file"),
    ):
        default = f"(default: ${CLIENT_TLS_ENV_VARS[flag]})"
        parser.add_argument(flag, type=_parse_path, metavar="FILE", help=f"https: {meaning} {default}")


def add_watch_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--watch",
        nargs="?",
        type=_parse_seconds,
        const=1.0,
        metavar="S",
        help="show it again each S seconds (default: 1)",
    )


def _add_operation_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--timeout",
        type=_parse_seconds,
        metavar="S",
        help="undo what takes longer (default: 120, and more while ranks start)",
    )
    parser.add_argument("--no-wait", action="store_true", help="return when the daemon has taken the order")
    add_connection_arguments(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object: what the operation has come to")


def _parse_path(text: str) -> Path:
    from watchdog.system.text_files import (
        expand_user_path,  # not at the top: `serve` says it where another `watchdog` is
    )

    return expand_user_path(text)


def _parse_rank(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,6}", text):
        raise argparse.ArgumentTypeError(f"expected the number of a rank, got {text!r}")
    return int(text)


def _parse_rank_count(text: str) -> int:
    if (number := _parse_rank(text)) < 1:
        raise argparse.ArgumentTypeError("expected one rank at least")
    return number


def _parse_ranks(text: str) -> list[int]:
    return [_parse_rank(part.strip()) for part in text.split(",")]


def _parse_rank_or_gpu(text: str) -> int | str:
    if re.fullmatch(r"(?:GPU|MIG)-[\w-]+", text):
        return text
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"expected the number of a rank or the UUID of a GPU (GPU-…), got {text!r}")
    return _parse_rank(text)


def _parse_seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 < seconds <= 86_400:
        raise argparse.ArgumentTypeError(f"expected seconds, above 0 and at most 86400, got {text!r}")
    return seconds


AGENT_EXAMPLES = """\
examples:
  elastic-daemon agent 10.0.0.1:7700 --hosts-key hosts.pem --ranks 2
The first host runs `elastic-daemon serve --hosts-listen 10.0.0.1:7700 --hosts-key hosts.pem`: see docs/hosts.md.
exit status: 0 stopped on request; 1 unexpected error; 2 it cannot take part as it is; 3 the start cannot succeed
"""


def is_port(text: str) -> bool:
    return text.isdecimal() and 0 < int(text) < 1 << 16


def _parse_ports(text: str) -> tuple[int, ...]:
    if not all(map(is_port, text.split(","))):
        raise argparse.ArgumentTypeError(f"expected ports, 1 to 65535, separated by commas, got {text!r}")
    return tuple(map(int, text.split(",")))


def add_agent_command(commands: Subparsers[argparse.ArgumentParser]) -> None:
    agent = add_command(commands, "agent", "give a daemon on another host the ranks of this one", AGENT_EXAMPLES)
    agent.add_argument("first", metavar="ADDRESS:PORT", help="the first host's --hosts-listen")
    agent.add_argument("--hosts-key", type=Path, required=True, metavar="FILE", help="the same as on the first host")
    agent.add_argument(
        "--device",
        type=str.lower,
        default=default_device(),
        choices=[device.value for device in Device],
        help="what ranks compute on, as on the first host (default: what the installed vLLM is built for)",
    )
    agent.add_argument(
        "--ranks", type=int, metavar="N", help="that this host has room for (default: 1, with GPUs one on each)"
    )
    agent.add_argument("--name", default=socket.gethostname(), help="of this host (default: its host name)")
    agent.add_argument(
        "--ports",
        type=_parse_ports,
        default=(),
        metavar="PORT[,PORT]",
        help="answer clients here too: the first host does, which needs a --host that others can reach",
    )
    agent.add_argument(
        "--host", default=Settings.model_fields["host"].default, help="address of these ports (default: %(default)s)"
    )
    agent.add_argument(
        "--shutdown-timeout",
        type=float,
        default=Settings.model_fields["shutdown_timeout"].default,
        metavar="S",
        help="let their requests finish for this many seconds (default: %(default)s)",
    )
    agent.add_argument(
        "--watchdog-flags", default=(), metavar="FLAGS", help="for the `elastic-watchdog run` that it starts"
    )
    agent.add_argument("--once", action="store_true", help="end with the daemon instead of waiting for the next one")
    agent.add_argument("--runtime-dir", default=default_runtime_dir(), metavar="DIR", help="for sockets")


PLAN_EXAMPLES = """\
examples:
  elastic-daemon plan ./model --data-parallel-size 16 --gpu-memory 80
  elastic-daemon plan ./model --data-parallel-size 72 --gpu-memory 141 --mtbf-hours 20000 --repair-hours 72
  elastic-daemon plan ./model --data-parallel-size 32 --local-ranks 8 --gpu-memory 80
  elastic-daemon plan --experts 256 --layers 58 --expert-bytes 44e6 --other-bytes 17e9 \\
                      --data-parallel-size 16 --gpu-memory 80 --json
  elastic-daemon plan ./model --data-parallel-size 1 --tensor-parallel-size 8 --gpu-memory 80
exit status: 0 if something can be recommended, 1 if nothing fits, 2 for bad arguments
"""


def add_plan_command(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `plan` to the commands of `elastic-daemon`."""
    summary = "show which redundancy buys which safety and availability"
    plan = add_command(commands, "plan", summary, PLAN_EXAMPLES)
    plan.add_argument(
        "model", nargs="?", metavar="MODEL", help="a directory with config.json, best with the weights, or a hub id"
    )
    plan.add_argument("--data-parallel-size", type=int, required=True, metavar="N", help="ranks")
    plan.add_argument(
        "--tensor-parallel-size", type=int, default=1, metavar="T", help="GPUs of each rank (default: %(default)s)"
    )
    plan.add_argument("--local-ranks", type=int, metavar="L", help="ranks of a host: also show what its loss takes")
    plan.add_argument("--gpu-memory", type=_parse_non_negative, required=True, metavar="GIB", help="memory of one GPU")
    plan.add_argument("--experts", type=int, metavar="E", help="without MODEL: routed experts per layer")
    plan.add_argument("--layers", type=int, metavar="L", help="without MODEL: layers with experts")
    plan.add_argument("--expert-bytes", type=_parse_non_negative, metavar="BYTES", help="of one expert in one layer")
    plan.add_argument("--other-bytes", type=_parse_non_negative, metavar="BYTES", help="of all other weights")
    plan.add_argument(
        "--mtbf-hours",
        type=_parse_non_negative,
        default=DEFAULT_MTBF_HOURS,
        metavar="H",
        help="mean time between failures of one GPU (default: %(default)s, from the training of Llama 3)",
    )
    plan.add_argument(
        "--repair-hours",
        type=_parse_non_negative,
        default=DEFAULT_REPAIR_HOURS,
        metavar="H",
        help="until it, or another, serves again (default: %(default)s)",
    )
    plan.add_argument(
        "--recovery-seconds",
        type=_parse_non_negative,
        metavar="S",
        help=f"pause of a recovery; drill measures it (default: {DEFAULT_RECOVERY_S}; with one rank, an "
        "estimate of its start)",
    )
    plan.add_argument("--json", action="store_true", help="print one JSON object with all numbers")


def _parse_non_negative(text: str) -> float:
    try:
        amount = float(text)
    except ValueError:
        amount = math.nan
    if not 0 <= amount < math.inf:
        raise argparse.ArgumentTypeError(f"expected a finite number, not negative, got {text!r}")
    return amount


METAVARS = {
    "data_parallel_size": "N",
    "max_ranks": "M",
    "ranks_per_gpu": "R",
    "survive_losses": "K",
    "survive_hosts": "K",
    "spare_gpus": "K",
    "watchdog_flags": "FLAGS",
    "max_body_size": "BYTES",
    "host": "HOST",
    "port": "PORT",
    "more_ports": "PORT[,PORT]",
    "api_key": "KEY",
    "admin_key": "KEY",
    "log_level": "LEVEL",
}
"""Of those whose type does not say it."""

REPEATABLE_SETTINGS = frozenset({"api_key"})
"""Given again for one more."""


def add_serve_arguments(parser: argparse.ArgumentParser) -> None:
    """`parser` has `argument_default=SUPPRESS`: what is not given is left to environment, file and default."""
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="a TOML file of settings, or vLLM's in YAML (default: $ELASTIC_CONFIG, or none)",
    )
    for info in all_settings():
        if info.name not in SETTINGS_WITHOUT_FLAG:
            parser.add_argument(to_flag(info.name), help=_setting_help(info), **_argparse_options(info.name))


def _setting_help(info: SettingInfo) -> str:
    notes = [f"default: {info.default}"] if info.default not in (None, "false") else []
    if info.secret:
        notes.append(f"seen in `ps`; better: ${to_env_var(info.name)}")
    text = info.help + (f" ({'; '.join(notes)})" if notes else "")
    return text.replace("%", "%%")


def _argparse_options(name: str) -> dict[str, Any]:
    """How argparse takes it. What a value may be is checked later, in one way for all sources."""
    kinds = _annotation_types(Settings.model_fields[name].annotation)
    if bool in kinds:
        return {"action": "store_true"}
    for kind in kinds:
        if isinstance(kind, type) and issubclass(kind, Enum):
            return {"type": str.lower, "choices": [member.value for member in kind]}
    if name in REPEATABLE_SETTINGS:
        return {"action": "append", "metavar": METAVARS[name]}
    if Ellipsis in kinds:
        return {"metavar": METAVARS.get(name, "TEXT")}
    if Path in kinds:
        return {"metavar": "DIR" if name.endswith("_dir") else "FILE"}
    if float in kinds:
        return {"type": float, "metavar": METAVARS.get(name, "S")}
    if int in kinds:
        return {"type": int, "metavar": METAVARS.get(name, "N")}
    return {"metavar": METAVARS.get(name, "TEXT")}


def _annotation_types(annotation: Any) -> tuple[Any, ...]:
    return get_args(annotation) or (annotation,)
