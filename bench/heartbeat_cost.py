"""Measure the time that a rank spends writing its heartbeat.

The heartbeat updates of one step (the start, then entering and completing each collective) are timed against an empty
loop. The target is a fraction of a fixed GPU step time, which a slower CPU would not lengthen.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter, perf_counter_ns

from bench.lib.cli import add_float, make_base_parser, write_json
from watchdog.heartbeat.layout import Collective, Phase
from watchdog.heartbeat.writer import HeartbeatWriter

MAX_STEP_FRACTION = 0.005
STEP_MS, COLLECTIVES = 5, 20
COLLECTIVE_KINDS = (Collective.DISPATCH, Collective.COMBINE)


def median_ns(work: Callable[[], object], seconds: float) -> float:
    """Return the median time of one call, which is robust against other load on the machine."""
    times = []
    end = perf_counter() + seconds
    while perf_counter() < end:
        start = perf_counter_ns()
        work()
        times.append(perf_counter_ns() - start)
    return median(times)


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_base_parser("heartbeat_cost", __doc__)
    add_float(parser, "--seconds", 2.0, "duration")
    args = parser.parse_args(argv)
    kinds = [COLLECTIVE_KINDS[index % 2] for index in range(COLLECTIVES)]
    with tempfile.TemporaryDirectory() as directory:
        writer = HeartbeatWriter(Path(directory), rank=0, incarnation=1)
        writer.begin_epoch(1)

        def step() -> None:
            writer.start_step(7, Phase.DECODE)
            for kind in kinds:
                writer.enter(kind)
                writer.complete(kind)

        def empty_step() -> None:
            for _ in kinds:
                pass

        cost_ns = median_ns(step, args.seconds) - median_ns(empty_step, args.seconds / 4)
        writer.close()
    share, update_ns = cost_ns / (STEP_MS * 1e6), cost_ns / (2 * COLLECTIVES + 1)
    target = f"target {MAX_STEP_FRACTION:.1%} {'met' if share <= MAX_STEP_FRACTION else 'NOT met'}"
    print(f"one heartbeat update: {update_ns:.0f} ns")
    print(f"{share:.2%} of a {STEP_MS} ms step with {COLLECTIVES} collectives, {target}")
    write_json(args.json, {"update_ns": update_ns, "share": share})
    return 0


if __name__ == "__main__":
    sys.exit(main())
