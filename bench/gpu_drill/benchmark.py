"""The drill of a GPU host: ranks that are killed, stopped, scaled and watched under load, over real NCCL.

Parts that need the same flags of the daemon share one life of it. Each part writes its result as soon as it is over;
one that has a result is not run again, so a drill that was cut off goes on where it was.
"""

from __future__ import annotations

import argparse
import math
import os
import shlex
from argparse import RawDescriptionHelpFormatter
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path

from bench.gpu_drill.parts import PARTS, format_part_list
from bench.gpu_drill.results import format_results_table, read_results
from bench.gpu_drill.runner import DrillRunner
from bench.gpu_drill.session import DrillConfig
from bench.lib.cli import EXIT_INTERRUPTED, positive_int, run_until_interrupted
from elastic_daemon.cli.drill.sampling import SAMPLING_MODES

EXIT_STATUS_HELP = """exit status: 0 if all parts that were run met their bars, or were refused with a reason; 1 if not;
2 for a wrong argument; 130 if it was stopped."""

DEFAULT_OUT = Path("gpu-drill")


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.gpu_drill",
        description=__doc__,
        epilog=EXIT_STATUS_HELP,
        formatter_class=RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--part", action="append", type=_parse_parts, default=[], metavar="PART[,PART]", help=f"of {', '.join(PARTS)}"
    )
    parser.add_argument("--list", action="store_true", help="what each part does, needs and has to reach")
    parser.add_argument("--report", type=Path, metavar="DIR", help="print the table of the results in DIR")
    parser.add_argument("--out", type=Path, metavar="DIR", default=DEFAULT_OUT, help="results (default: %(default)s)")
    parser.add_argument("--again", action="store_true", help="run parts that have a result, too")
    parser.add_argument(
        "--budget",
        type=_parse_duration,
        default=math.inf,
        metavar="S",
        help="begin only what fits into so many seconds",
    )
    parser.add_argument("--variant", type=_parse_variant, metavar="NAME", help="of the cell that is drilled")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: a trial of the drill itself")
    parser.add_argument("--ranks", type=positive_int, metavar="N", default=4, help="default: %(default)s")
    parser.add_argument("--ranks-per-gpu", type=positive_int, metavar="R", help="default: all on one; with cpu, 1")
    parser.add_argument("--serve-args", type=_parse_flags, default=(), metavar="FLAGS", help="for `serve`")
    parser.add_argument("--model", type=os.path.abspath, metavar="DIR", help="instead of the bundled model")
    parser.add_argument("--streams", type=positive_int, metavar="N", default=8, help="at once (default: %(default)s)")
    parser.add_argument("--tokens", type=positive_int, metavar="N", default=120, help="of each (default: %(default)s)")
    parser.add_argument("--trials", type=positive_int, metavar="N", help="instead of each part's own number")
    parser.add_argument("--logprobs", action="store_const", const=2, help="ask for 2, to tell near-ties from errors")
    parser.add_argument(
        "--sampling",
        choices=tuple(SAMPLING_MODES),
        default="greedy",
        help="mixed: greedy, seeded, penalised and bound to a regex in turn (default: %(default)s)",
    )
    parser.add_argument(
        "--watch-minutes", type=_parse_duration, metavar="M", default=5.0, help="nvml (default: %(default)g)"
    )
    return parser


def _parse_parts(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"no part {unknown[0]!r}: there are {', '.join(PARTS)}")
    return names


def _parse_flags(text: str) -> tuple[str, ...]:
    return tuple(shlex.split(text))


def _parse_duration(text: str) -> float:
    if not 0 < (number := float(text)) < float("inf"):
        raise argparse.ArgumentTypeError(f"expected a time, got {text}")
    return number


def _parse_variant(text: str) -> str:
    if not text or not text.replace("-", "").replace("_", "").replace(".", "").isalnum():
        raise argparse.ArgumentTypeError(f"expected letters, digits, dots and dashes, got {text!r}")
    return text


def config_from_args(options: argparse.Namespace) -> DrillConfig:
    return DrillConfig(**{one.name: getattr(options, one.name) for one in fields(DrillConfig)})


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser()
    chosen = parser.parse_args(arguments)
    setting = config_from_args(chosen)
    if chosen.list:
        print(format_part_list(setting))
        return 0
    if chosen.report:
        try:
            results = read_results(chosen.report)
        except ValueError as error:
            parser.error(f"--report: {error}")
        print(format_results_table(results, tuple(PARTS)))
        return 0
    names = list(dict.fromkeys(name for given in chosen.part for name in given))
    if not names:
        parser.error("one of --part, --list and --report is needed")
    running = DrillRunner(setting, chosen.out, chosen.variant, chosen.budget, chosen.again)
    if not run_until_interrupted(running.run(names)):
        return EXIT_INTERRUPTED
    return 0 if running.succeeded else 1
