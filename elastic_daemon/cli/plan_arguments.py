"""Arguments of `elastic-daemon plan`."""

from __future__ import annotations

import argparse
import math

from elastic_daemon.cli.failure_rates import MTBF_HOURS, RECOVERY_S, REPAIR_HOURS
from elastic_daemon.cli.order_arguments import add_command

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
    plan.add_argument("--gpu-memory", type=_amount, required=True, metavar="GIB", help="memory of one GPU")
    plan.add_argument("--experts", type=int, metavar="E", help="without MODEL: routed experts per layer")
    plan.add_argument("--layers", type=int, metavar="L", help="without MODEL: layers with experts")
    plan.add_argument("--expert-bytes", type=_amount, metavar="BYTES", help="of one expert in one layer")
    plan.add_argument("--other-bytes", type=_amount, metavar="BYTES", help="of all other weights")
    plan.add_argument(
        "--mtbf-hours",
        type=_amount,
        default=MTBF_HOURS,
        metavar="H",
        help="mean time between failures of one GPU (default: %(default)s, from the training of Llama 3)",
    )
    plan.add_argument(
        "--repair-hours",
        type=_amount,
        default=REPAIR_HOURS,
        metavar="H",
        help="until it, or another, serves again (default: %(default)s)",
    )
    plan.add_argument(
        "--recovery-seconds",
        type=_amount,
        metavar="S",
        help=f"pause of a recovery; drill measures it (default: {RECOVERY_S}; with one rank, an estimate of its start)",
    )
    plan.add_argument("--json", action="store_true", help="print one JSON object with all numbers")


def _amount(text: str) -> float:
    try:
        amount = float(text)
    except ValueError:
        amount = math.nan
    if not 0 <= amount < math.inf:
        raise argparse.ArgumentTypeError(f"expected a finite number, not negative, got {text!r}")
    return amount
