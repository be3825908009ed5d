"""What a heartbeat costs the rank that writes it.

Times a whole step as a rank writes it (start, then each collective entered and completed) against an empty loop of the
same shape, in the same run, and prints its share of a GPU's step, which a slower processor would not make longer.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from time import perf_counter, perf_counter_ns

from bench.lib.cli import make_base_parser, write_json
from watchdog.heartbeat.layout import Collective, Phase
from watchdog.heartbeat.writer import HeartbeatWriter

MAX_STEP_FRACTION = 0.005
STEP_MS, COLLECTIVES = 5, 20
COLLECTIVE_KINDS = (Collective.DISPATCH, Collective.COMBINE)


def median_ns(work: Callable[[], object], seconds: float) -> float:
    """Median time of one call, so that what else runs on the machine does not count."""
    times = []
    end = perf_counter() + seconds
    while perf_counter() < end:
        start = perf_counter_ns()
        work()
        times.append(perf_counter_ns() - start)
    return float(sorted(times)[len(times) // 2])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_base_parser("heartbeat_cost", __doc__)
    parser.add_argument("--seconds", type=float, default=2.0, metavar="S", help="how long to measure (default 2)")
    options = parser.parse_args(arguments)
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

        cost = median_ns(step, options.seconds) - median_ns(empty_step, options.seconds / 4)
        writer.close()
    share, update_ns = cost / (STEP_MS * 1e6), cost / (2 * COLLECTIVES + 1)
    print(f"an update of the page: {update_ns:.0f} ns")
    verdict = "met" if share <= MAX_STEP_FRACTION else "NOT met"
    print(
        f"{share * 100:.2f} % of a step of {STEP_MS} ms with {COLLECTIVES} collectives, bar "
        f"{MAX_STEP_FRACTION * 100} % {verdict}"
    )
    write_json(options.json, {"update_ns": update_ns, "share": share})
    return 0


if __name__ == "__main__":
    sys.exit(main())
