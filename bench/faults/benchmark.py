"""Run one scenario of faults or group changes against a real daemon, and report what its clients pay."""

import argparse
from collections.abc import Sequence

from bench.faults import detection, elasticity, kv_pool, partial, rejoin, restart, soak, straggler
from bench.lib.cli import add_json, make_base_parser
from bench.lib.report import run_benchmark

SCENARIOS = (detection, elasticity, kv_pool, partial, rejoin, restart, soak, straggler)
"""Each has `add_arguments(parser)`, and `prepare(args)`, which returns a report and the coroutine that fills it."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("faults", __doc__)
    scenarios = parser.add_subparsers(metavar="SCENARIO", required=True)
    for module in SCENARIOS:
        name, text = module.__name__.rpartition(".")[2], module.__doc__ or ""
        own = scenarios.add_parser(
            name, help=text.splitlines()[0], description=text, formatter_class=parser.formatter_class
        )
        add_json(own, argparse.SUPPRESS)
        module.add_arguments(own)
        own.set_defaults(prepare=module.prepare)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report, work = args.prepare(args)
    return run_benchmark(report, work, args.json)
