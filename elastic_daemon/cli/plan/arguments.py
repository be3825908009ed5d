"""The flags of `elastic-daemon plan`. Like `cli/arguments.py`, this module must stay quick to import."""

from __future__ import annotations

import argparse
import math
import re
from typing import Final

from elastic_daemon.cli.client_arguments import Subparsers, add_command, float_or_nan
from elastic_daemon.settings.schema import Settings, parse_kv_pool_size
from watchdog.system.text_files import expand_user_path

DEFAULT_MTBF_HOURS: Final = 50_000.0
"""MTBF of one GPU with its share of node and network. "The Llama 3 Herd of Models" (arXiv 2407.21783, section 3.3.4)
had 419 unexpected interruptions in 54 days on 16,384 H100s, or one per 50,700 GPU hours. GPU faults caused 60 %."""

DEFAULT_REPAIR_HOURS: Final = 133.0
"""The mean in a public year of faults on 400 nodes (docs/performance.md). The median is 20 hours."""

DEFAULT_RECOVERY_S: Final = 1.0
"""Conservative assumption for the pause of a shrink or rejoin. `elastic-daemon drill` measures the real one."""

DEFAULT_START_S: Final = 60.0
DEFAULT_DOWN_WINDOW_S: Final[float] = Settings.model_fields["autoscale_down_window"].default

KV_VALUE_BYTES: Final = {"bfloat16": 2, "float16": 2, "fp8": 1, "fp8_e4m3": 1, "fp8_e5m2": 1}
TOKEN_UNITS: Final = {"": 1, "k": 10**3, "K": 2**10, "m": 10**6, "M": 2**20}
"""As in vLLM's flags."""

PLAN_EXAMPLES = """\
examples:
  elastic-daemon plan ./model --data-parallel-size 16 --gpu-memory 80
  elastic-daemon plan ./model --data-parallel-size 72 --gpu-memory 141 --mtbf-hours 20000 --repair-hours 72
  elastic-daemon plan ./model --data-parallel-size 32 --ranks-per-host 8 --gpu-memory 80 --max-model-len 32K
  elastic-daemon plan --experts 256 --layers 58 --expert-bytes 44e6 --other-bytes 17e9 \\
                      --data-parallel-size 16 --gpu-memory 80 --json
  elastic-daemon plan ./model --data-parallel-size 1 --tensor-parallel-size 8 --gpu-memory 80
  elastic-daemon plan ./model --data-parallel-size 8 --gpu-memory 80 --autoscale-min-ranks 4 --trace load.csv
exit status: 0 a deployment is recommended; 1 nothing fits, or serve would refuse it; 2 invalid arguments
"""


def add_plan_command(commands: Subparsers[argparse.ArgumentParser]) -> None:
    plan = add_command(commands, "plan", "size a deployment, and print the command that serves it", PLAN_EXAMPLES)
    add = plan.add_argument
    add("model", nargs="?", metavar="MODEL", help="a Hugging Face id, or a directory with config.json and the weights")
    add("--gpu-memory", type=_parse_non_negative, required=True, metavar="GIB", help="memory of one GPU")
    add("--json", action="store_true", help="print all results as JSON")
    _add_serve_arguments(plan)
    _add_size_arguments(plan)
    _add_failure_arguments(plan)
    _add_autoscale_arguments(plan)


def _add_serve_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("as for serve").add_argument
    add("--data-parallel-size", "-dp", type=int, required=True, metavar="N", help="number of ranks")
    add("--tensor-parallel-size", "-tp", type=int, default=1, metavar="T", help="GPUs per rank (default: %(default)s)")
    add("--ranks-per-host", type=int, metavar="R", help="ranks per worker node (default: --local-ranks, or all)")
    add("--local-ranks", type=int, metavar="L", help="ranks on the head node")
    add("--survive-hosts", type=int, metavar="K", help="node losses to survive (default: 1 with several nodes)")
    add("--survive-losses", type=int, metavar="K", help="rank losses to survive (default: 1, or more if cheap)")
    add("--max-model-len", type=_parse_tokens, metavar="N", help="tokens per request (default: the model's, or fewer)")
    add("--max-num-batched-tokens", type=_parse_tokens, metavar="N", help="tokens per step (default: vLLM's, or fewer)")
    add("--kv-cache-dtype", choices=("auto", *KV_VALUE_BYTES), default="auto", help="default: %(default)s")
    pool_help = "host memory per rank for the KV pool (default: auto, which is off on GPUs)"
    add("--kv-pool-size", type=_parse_pool_gib, default="auto", metavar="auto|off|GIB", help=pool_help)
    add("--experimental", action="store_true", help="accept an untested weight format or tensor parallelism")
    add("--revision", help="a branch, tag or commit of a Hugging Face model")


def _add_size_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("sizes, if MODEL does not tell them").add_argument
    add("--experts", type=int, metavar="E", help="without MODEL: routed experts per layer")
    add("--layers", type=int, metavar="L", help="without MODEL: number of MoE layers")
    add("--expert-bytes", type=_parse_non_negative, metavar="BYTES", help="size of one expert in one layer")
    add("--other-bytes", type=_parse_non_negative, metavar="BYTES", help="size of all other weights")
    add("--kv-bytes-per-token", type=_parse_non_negative, metavar="BYTES", help="KV cache of one token on each GPU")


def _add_failure_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("availability").add_argument
    mtbf_help = "mean time between failures of one GPU (default: %(default)s, from Llama 3 training)"
    add("--mtbf-hours", type=_parse_non_negative, default=DEFAULT_MTBF_HOURS, metavar="H", help=mtbf_help)
    repair_help = "mean time to repair or replace a GPU (default: %(default)s)"
    add("--repair-hours", type=_parse_non_negative, default=DEFAULT_REPAIR_HOURS, metavar="H", help=repair_help)
    pause_help = f"recovery pause; see drill (default: {DEFAULT_RECOVERY_S}; with one rank, its estimated start time)"
    add("--recovery-seconds", type=_parse_non_negative, metavar="S", help=pause_help)


def _add_autoscale_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("autoscaling").add_argument
    add("--autoscale-min-ranks", type=int, metavar="N", help="survive the losses at this minimum size too")
    trace_help = "replay this load through the policy: token counts over time, as CSV or as Prometheus's JSON"
    add("--trace", type=expand_user_path, metavar="FILE", help=trace_help)
    window_help = f"seconds of lower demand before the group shrinks (default: {DEFAULT_DOWN_WINDOW_S:g})"
    add("--autoscale-down-window", type=float, metavar="S", help=window_help)
    start_help = f"seconds until a new rank serves (default: {DEFAULT_START_S:g})"
    add("--start-seconds", type=float, metavar="S", help=start_help)
    add("--plot", type=expand_user_path, metavar="FILE", help="write demand and size over time to this SVG file")


def _parse_non_negative(text: str) -> float:
    if not 0 <= (number := float_or_nan(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a finite, non-negative number, got {text!r}")
    return number


def _parse_tokens(text: str) -> int:
    match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?)([kKmM]?)", text)
    if match is None or (tokens := round(float(match[1]) * TOKEN_UNITS[match[2]])) < 1:
        raise argparse.ArgumentTypeError(f"expected a number of tokens, such as 8192 or 32K, got {text!r}")
    return tokens


def _parse_pool_gib(text: str) -> float:
    try:
        return size if isinstance(size := parse_kv_pool_size(text), float) else 0.0
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{error}, got {text!r}") from error
