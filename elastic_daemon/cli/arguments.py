"""The argument parser and help texts of all `elastic-daemon` commands.

Most commands build the whole parser, so this module must not import numpy, torch or the commands themselves.
"""

from __future__ import annotations

import argparse
import socket
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, get_args

from elastic_daemon.cli.client_arguments import (
    Subparsers,
    add_client_commands,
    add_command,
    add_connection_arguments,
    make_root_parser,
    parse_seconds,
)
from elastic_daemon.cli.plan.arguments import add_plan_command
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.settings.reference import SettingInfo, all_settings
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.settings.schema import DEFAULT_AGENT_DRAIN_TIMEOUT_S, Device, Settings, default_device, is_port
from elastic_daemon.settings.values import parse_number
from watchdog.system.completion import add_completion_command
from watchdog.system.runtime_dir import default_runtime_dir
from watchdog.system.text_files import expand_user_path

SERVE_EXAMPLES = """\
examples:
  elastic-daemon serve                                   the bundled tiny MoE on four CPU ranks
  elastic-daemon serve --data-parallel-size 5 --survive-losses 3
  elastic-daemon serve ./model --data-parallel-size 6 --survive-losses 2 --max-model-len 8192
  elastic-daemon serve --autoscale on --autoscale-min-ranks 2 --max-ranks 6
  elastic-daemon serve --config elastic-daemon.toml      precedence: flags, $ELASTIC_*, file
All other flags go to vLLM, except those in
docs/reference/flags.md
exit status: 0 stopped on request; 1 unexpected error; 2 invalid flag, variable, file or model; 3 startup failed;
4 the front end keeps crashing
"""

CONFIG_EXAMPLES = """\
examples:
  elastic-daemon config                                  the settings that `serve` would use
  elastic-daemon config --config settings.toml
  elastic-daemon config --json | jq .port
exit status: 0 success; 2 invalid setting
"""


DRILL_EXAMPLES = """\
examples:
  elastic-daemon drill                                   the running daemon, or a temporary one
  elastic-daemon drill --kill 0,2 --at 40%               two ranks at once, after 40% of all tokens
  elastic-daemon drill --streams 32 --tokens 500 --at 2s --seed 7
  elastic-daemon drill --fault corrupt --damage finite   overwrite a rank's weights in a temporary daemon
  elastic-daemon drill --url http://127.0.0.1:8000 --json > drill.json
  elastic-daemon drill --url https://gpu-host:8000 --cacert ca.pem
The drill kills real processes, so run it on the daemon's node as the daemon's user. A temporary daemon has its own
state directory. With TLS, the host name in --url must match the daemon's certificate.
exit status: 0 no stream was lost or changed; 1 otherwise; 2 invalid arguments; 3 daemon unreachable or failed to start
"""


CHECK_UPGRADE_EXAMPLES = """\
examples:
  elastic-daemon check-upgrade http://10.0.0.1:8001
exit status: 0 it can join; 1 the group is unreachable; 2 it cannot join
"""

AGENT_EXAMPLES = """\
examples:
  elastic-daemon agent 10.0.0.1:7700 --hosts-key hosts.pem --ranks 2
The head node runs `elastic-daemon serve --hosts-listen 10.0.0.1:7700 --hosts-key hosts.pem`.
See docs/hosts.md
exit status: 0 stopped on request; 1 unexpected error; 2 invalid arguments or join rejected; 3 startup failed
"""

GATEWAY_EXAMPLES = """\
examples:
  elastic-daemon gateway http://127.0.0.1:8000 --port 8080 --gateway-key gateway-key
  elastic-daemon gateway http://10.0.0.1:8000 http://10.0.0.2:8000 --host 0.0.0.0 --gateway-key gateway-key
Each daemon needs the same --gateway-key. See docs/gateway.md
exit status: 0 stopped on request; 2 invalid arguments; 3 startup failed
"""

METAVARS = {
    "kv_pool_size": "auto|off|GIB",
    "max_ranks": "M",
    "ranks_per_gpu": "R",
    "survive_losses": "K",
    "survive_hosts": "K",
    "spare_gpus": "K",
    "watchdog_flags": "FLAGS",
    "max_body_size": "BYTES",
    "max_request_cpu": "SECONDS",
    "max_request_memory": "BYTES",
    "host": "HOST",
    "port": "PORT",
    "more_ports": "PORT[,PORT]",
    "admin_key": "KEY",
    "log_level": "LEVEL",
}
"""Metavars of the settings for which the type's default (N, S, TEXT) is not clear enough."""


def make_parser() -> argparse.ArgumentParser:
    """Build the parser of `elastic-daemon`."""
    parser, commands = make_root_parser()
    serve = _add_settings_command(commands, "serve", "serve a model", SERVE_EXAMPLES)
    serve.usage = "elastic-daemon serve [MODEL] [options] [any vLLM engine flag]"
    serve.description = "Serve MODEL (a directory, Hugging Face id or s3:// URL; default: the bundled tiny-moe)."
    serve.add_argument("--print-config", action="store_true", help="show each setting and its source, then exit")

    config = _add_settings_command(commands, "config", "show each setting and its source", CONFIG_EXAMPLES)
    config.usage = "elastic-daemon config [--json] [MODEL] [options of serve]"
    config.description = "Show the settings that `serve` would use, and their sources. Keys are masked."
    config.add_argument("--json", action="store_true", help="print one JSON object")

    add_client_commands(commands)
    _add_drill_command(commands)
    _add_agent_command(commands)
    _add_gateway_command(commands)
    summary = "check whether this installation can join a running group"
    check = add_command(commands, "check-upgrade", summary, CHECK_UPGRADE_EXAMPLES)
    check.add_argument("url", metavar="URL", help="the --health-port of a running head or agent")
    add_plan_command(commands)
    add_completion_command(commands, parser.prog)
    return parser


def _add_settings_command(
    commands: Subparsers[argparse.ArgumentParser], name: str, summary: str, examples: str
) -> argparse.ArgumentParser:
    """Add a command with one flag per setting. Absent flags stay unset, so that the environment and file apply."""
    parser = add_command(commands, name, summary, examples, argument_default=argparse.SUPPRESS)
    parser.add_argument("--config", metavar="FILE", help="TOML or vLLM YAML settings file (default: $ELASTIC_CONFIG)")
    for info in all_settings():
        if info.flag is not None:
            parser.add_argument(info.flag, help=_setting_help(info), **_argparse_options(info.name))
    return parser


def _setting_help(info: SettingInfo) -> str:
    notes = [f"default: {info.default}"] if info.default not in (None, "false") else []
    if info.secret:
        notes.append(f"visible in `ps`; prefer ${info.env_var}")
    text = info.help + (f" ({'; '.join(notes)})" if notes else "")
    return text.replace("%", "%%")


def _argparse_options(name: str) -> dict[str, Any]:
    """Return the `add_argument` options of a setting. `Settings` validates the value later, for all sources alike."""
    annotation = Settings.model_fields[name].annotation
    kinds = get_args(annotation) or (annotation,)
    if bool in kinds:
        return {"action": "store_true"}
    for kind in kinds:
        if isinstance(kind, type) and issubclass(kind, Enum):
            if float in kinds:
                return {"metavar": METAVARS[name]}
            return {"type": str.lower, "choices": [member.value for member in kind]}
    if name == "api_key":
        return {"action": "append", "metavar": "KEY"}
    if Path in kinds:
        return {"metavar": "DIR" if name.endswith("_dir") else "FILE"}
    if float in kinds:
        return {"type": _parse_number, "metavar": "S"}
    if int in kinds and Ellipsis not in kinds:
        return {"type": _parse_number, "metavar": METAVARS.get(name, "N")}
    return {"metavar": METAVARS.get(name, "TEXT")}


def _add_drill_command(commands: Subparsers[argparse.ArgumentParser]) -> None:
    drill = add_command(commands, "drill", "kill or corrupt a rank under load and compare the output", DRILL_EXAMPLES)
    drill.description = (
        "Stream completions twice, kill a rank during the second run, and compare the runs token by token.\n"
        "Uses the daemon at --url or in --runtime-dir, or else starts a temporary one.\n"
        "--fault corrupt damages the rank instead, always in a temporary daemon with integrity checks. Only streams\n"
        "that run before finite damage is detected may differ, or end with an error that says so; with NaN, none may."
    )
    add_connection_arguments(drill)
    add = drill.add_argument
    add("--streams", type=int, default=16, metavar="N", help="concurrent clients (default: %(default)s)")
    add("--tokens", type=int, default=200, metavar="N", help="tokens per stream (default: %(default)s)")
    add("--fault", choices=["kill", "corrupt"], default="kill", help="what happens to the rank (default: %(default)s)")
    add("--kill", metavar="RANK[,RANK]", help="ranks to kill or corrupt (default: a random active rank of this node)")
    add("--damage", choices=["nan", "finite", "bit", "arithmetic"], help="the kind of corruption (default: nan)")
    add("--target", choices=["expert", "dense"], help="the weights to corrupt (default: expert)")
    at_help = "seconds into the run (2s), or fraction of all tokens (0.4, 40%%; default: %(default)s)"
    add("--at", default="0.5", metavar="WHEN", help=at_help)
    add("--ranks", type=int, metavar="N", help="ranks of a temporary daemon (default: 4)")
    port_help = "with --fault corrupt, serve on this port and stay up for a scrape, to test alerts"
    add("--port", type=partial(_parse_integer, 1, 65535), metavar="N", help=port_help)
    add("--integrity-checks", choices=["on", "off"], help="the setting of a temporary daemon; --fault corrupt needs on")
    add("--seed", type=int, metavar="N", help="seed for choosing the rank (default: random, printed)")
    add("--json", action="store_true", help="print all results as JSON")


def _add_agent_command(commands: Subparsers[argparse.ArgumentParser]) -> None:
    add = add_command(commands, "agent", "join a daemon as a worker node", AGENT_EXAMPLES).add_argument
    add("first", metavar="ADDRESS:PORT", help="the head node's --hosts-listen")
    add("--hosts-key", type=Path, required=True, metavar="FILE", help="the same key file as on the head node")
    add(
        "--device",
        type=str.lower,
        default=default_device(),
        choices=[device.value for device in Device],
        help="device type, as on the head node (default: that of the installed vLLM)",
    )
    add("--ranks", type=int, metavar="N", help="rank capacity of this node (default: one per GPU; 1 on CPU)")
    add("--name", default=socket.gethostname(), help="name of this node (default: its host name)")
    ports_help = "serve clients on these ports, through a gateway to the head node, whose --host must not be loopback"
    add("--ports", type=_parse_ports, default=(), metavar="PORT[,PORT]", help=ports_help)
    add("--host", default=Settings.model_fields["host"].default, help="address for --ports (default: %(default)s)")
    for name in ("ssl_certfile", "ssl_keyfile", "ssl_ca_certs", "ssl_cert_reqs"):
        metavar = "N" if name == "ssl_cert_reqs" else "FILE"
        add(to_flag(name), metavar=metavar, help=f"for --ports: {Settings.model_fields[name].description}")
    add(
        "--shutdown-timeout",
        type=_parse_number,
        default=Settings.model_fields["shutdown_timeout"].default,
        metavar="S",
        help="seconds for requests on --ports to finish at shutdown (default: %(default)s)",
    )
    add(
        "--drain-timeout",
        type=_parse_number,
        default=DEFAULT_AGENT_DRAIN_TIMEOUT_S,
        metavar="S",
        help="seconds for the ranks' requests and experts to move away after SIGTERM (default: %(default)s)",
    )
    head_timeout_help = "seconds to keep the ranks without a head (default: the head node's --head-timeout)"
    add("--head-timeout", type=_parse_number, metavar="S", help=head_timeout_help)
    add("--health-port", type=int, metavar="PORT", help="serve /livez and /readyz on this port, on all addresses")
    add("--watchdog-flags", default=(), metavar="FLAGS", help="flags for the spawned `elastic-watchdog run`")
    add("--once", action="store_true", help="exit with the daemon instead of waiting for the next one")
    add("--runtime-dir", default=default_runtime_dir(), metavar="DIR", help="directory for sockets")


def _add_gateway_command(commands: Subparsers[argparse.ArgumentParser]) -> None:
    summary = "keep requests alive when a front end or a whole daemon fails"
    add = add_command(commands, "gateway", summary, GATEWAY_EXAMPLES).add_argument
    add("urls", nargs="*", metavar="URL", help="a daemon, or a name with one address for each of several")
    upstreams_help = "more daemons, one `URL [weight=N]` on each line; a reload reads it again"
    add("--upstreams", type=expand_user_path, metavar="FILE", help=upstreams_help)
    add("--check", action="store_true", help="only check the URLs and the --upstreams file")
    add("--gateway-key", type=expand_user_path, required=True, metavar="FILE", help="the same file as the daemons'")
    add("--host", default=Settings.model_fields["host"].default, help="address to listen on (default: %(default)s)")
    add("--port", type=partial(_parse_integer, 0, 65535), default=8080, metavar="N", help="(default: %(default)s)")
    workers_help = "processes that share the port (default: %(default)s)"
    add("--workers", type=partial(_parse_integer, 1, 256), default=1, metavar="N", help=workers_help)
    for flag, default, meaning in (
        ("--hold-timeout", GatewayConfig.hold_timeout_s, "seconds that a request waits for a ready daemon"),
        ("--silence-timeout", GatewayConfig.silence_timeout_s, "seconds until a silent or stalled daemon is left"),
        ("--shutdown-timeout", GatewayConfig.shutdown_timeout_s, "seconds for requests to finish after SIGTERM"),
    ):
        add(flag, type=parse_seconds, default=default, metavar="S", help=f"{meaning} (default: %(default)g)")
    for flag, size, meaning in (
        ("--max-body-size", GatewayConfig.max_body_bytes, "return 413 for larger request bodies"),
        ("--max-memory", GatewayConfig.max_memory_bytes, "all memory of each worker"),
    ):
        text = f"{meaning}, in bytes (default: %(default)s)"
        add(flag, type=partial(_parse_integer, 1024, 1 << 50), default=size, metavar="N", help=text)
    for flag, meaning in (
        ("--ssl-certfile", "serve HTTPS with this certificate (PEM)"),
        ("--ssl-keyfile", "its private key, if not in the same file"),
        ("--cacert", "for https URLs, trust only the CAs in this PEM file"),
    ):
        add(flag, type=expand_user_path, metavar="FILE", help=meaning)


def _parse_number(text: str) -> int | float:
    try:
        return parse_number(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a number, got {text!r}") from None


def _parse_integer(minimum: int, maximum: int, text: str) -> int:
    if not isinstance(number := _parse_number(text), int) or not minimum <= number <= maximum:
        raise argparse.ArgumentTypeError(f"expected a whole number from {minimum} to {maximum}, got {text!r}")
    return number


def _parse_ports(text: str) -> tuple[int, ...]:
    if not all(map(is_port, text.split(","))):
        raise argparse.ArgumentTypeError(f"expected comma-separated ports from 1 to 65535, got {text!r}")
    return tuple(map(int, text.split(",")))
