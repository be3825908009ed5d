"""Run drills on a GPU node: kill, stop, scale and monitor ranks under load, over real NCCL.

Parts that need the same daemon flags share one daemon. Each part writes its result when it finishes, and a part that
has a result is skipped, so an interrupted drill can be resumed.
"""

import argparse
import math
import os
import shlex
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path

from bench.gpu_drill.parts import PARTS, format_part_list
from bench.gpu_drill.results import format_results_table, read_results
from bench.gpu_drill.runner import DrillRunner
from bench.gpu_drill.session import DrillConfig
from bench.lib.cli import EXIT_INTERRUPTED, add_count, positive_int, run_until_interrupted
from elastic_daemon.cli.drill.sampling import SAMPLING_MODES

EXIT_STATUS_HELP = """exit status: 0 if every part that ran met its targets or was refused with a reason, 1 otherwise,
2 for an invalid argument, 130 if interrupted."""


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.gpu_drill",
        description=__doc__,
        epilog=EXIT_STATUS_HELP,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--part", action="extend", type=_parse_parts, metavar="PART[,PART]", help=f"parts to run: {', '.join(PARTS)}")
    add("--list", action="store_true", help="list the parts with their requirements and targets")
    add("--report", type=Path, metavar="DIR", help="print the results in DIR as a table")
    add("--out", type=Path, metavar="DIR", default=Path("gpu-drill"), help="result directory (default: %(default)s)")
    add("--again", action="store_true", help="also run parts that already have a result")
    add("--budget", type=_parse_duration, default=math.inf, metavar="S", help="only start parts that fit in S seconds")
    add("--variant", type=_parse_variant, metavar="NAME", help="label for this configuration in the results")
    add("--device", choices=("cuda", "cpu"), default="cuda", help="cpu only tests the drill itself (default: cuda)")
    add_count(parser, "--ranks", 4, "data parallel size")
    add("--ranks-per-gpu", type=positive_int, metavar="R", help="default: all ranks on one GPU; with cpu, 1")
    add("--serve-args", type=_parse_flags, default=(), metavar="FLAGS", help="extra flags for `elastic-daemon serve`")
    add("--model", type=os.path.abspath, metavar="DIR", help="default: the bundled model")
    add_count(parser, "--streams", 8, "concurrent streams")
    add_count(parser, "--tokens", 120, "tokens per stream")
    add("--trials", type=positive_int, metavar="N", help="trials per part (default: depends on the part)")
    add("--logprobs", action="store_const", const=2, help="request the top 2 logprobs, to tell near-ties from errors")
    mixed = "mixed alternates between greedy, seeded, penalized and regex-constrained streams (default: greedy)"
    add("--sampling", choices=tuple(SAMPLING_MODES), default="greedy", help=mixed)
    add("--watch-minutes", type=_parse_duration, metavar="M", default=5.0, help="duration of part nvml (default: 5)")
    return parser


def _parse_parts(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    return names


def _parse_flags(text: str) -> tuple[str, ...]:
    return tuple(shlex.split(text))


def _parse_duration(text: str) -> float:
    if not 0 < (duration := float(text)) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a positive duration, got {text}")
    return duration


def _parse_variant(text: str) -> str:
    if not text.replace("-", "").replace("_", "").replace(".", "").isalnum():
        raise argparse.ArgumentTypeError(f"expected letters, digits, dots, dashes and underscores, got {text!r}")
    return text


def config_from_args(args: argparse.Namespace) -> DrillConfig:
    return DrillConfig(**{field.name: getattr(args, field.name) for field in fields(DrillConfig)})


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    args = parser.parse_args(argv)
    config = config_from_args(args)
    if args.list:
        print(format_part_list(config))
        return 0
    if args.report:
        try:
            results = read_results(args.report)
        except ValueError as error:
            parser.error(f"--report: {error}")
        print(format_results_table(results, tuple(PARTS)))
        return 0
    if not args.part:
        parser.error("one of --part, --list and --report is required")
    runner = DrillRunner(config, args.out, args.variant, args.budget, args.again)
    if not run_until_interrupted(runner.run(list(dict.fromkeys(args.part)))):
        return EXIT_INTERRUPTED
    return 0 if runner.succeeded else 1
