"""`elastic-watchdog simulate`: inject faults into the simulated GPUs of a daemon that runs with `--device cpu`."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path

from watchdog.gpu_names import resolve_gpu_uuid
from watchdog.simulator import UNKNOWN_ERROR, GpuState, Simulator, SimulatorError, Throttle
from watchdog.simulator.records import FABRIC_FAULTS
from watchdog.simulator.repair_hook import serve_repairs
from watchdog.system.terminal import print_error

Inject = Callable[[Simulator, str, argparse.Namespace], str | None]
"""Applies a fault to one GPU. Returns the GPU's new UUID if it has one."""

DESCRIPTION = """\
List or break the simulated GPUs of a daemon that runs with --device cpu. Only the watchdog sees them, through a real
libnvidia-ml.so.1. A fault lasts until the GPU is healed or replaced.
"""

EPILOG = """\
examples:
  elastic-watchdog simulate list
  elastic-watchdog simulate xid --gpu 2 --code 79         only the Xid event
  elastic-watchdog simulate lose --gpu 2                  the GPU falls off the bus
  elastic-watchdog simulate hang --gpu GPU-1c5bf4a2-...   its driver calls never return
  elastic-watchdog simulate flap --gpu 1 --period 4       lost for 2 s, back for 2 s, ...
  elastic-watchdog simulate replace --gpu 2               swap in a GPU with a new UUID
  elastic-watchdog simulate heal --gpu all
exit status: 0 done; 2 invalid arguments, unknown GPU, or no simulated GPUs
"""


def add_simulate_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> argparse.ArgumentParser:
    """Add the `simulate` command, whose arguments `run_simulate` takes."""
    parser = subparsers.add_parser(
        "simulate",
        help="inject faults into simulated GPUs",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    directory_help = "the daemon's runtime directory (default: the current user's, then the system service's)"
    parser.add_argument("--runtime-dir", type=Path, metavar="DIR", help=directory_help)
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser(
        "list", help="show the simulated GPUs and their faults", epilog="example: elastic-watchdog simulate list --json"
    )
    listing.add_argument("--json", action="store_true", help="print JSON")
    listing.set_defaults(inject=None)
    hook = actions.add_parser(
        "repair-hook",
        help="reset GPUs when the watchdog asks, until interrupted",
        epilog="example: elastic-watchdog simulate repair-hook --seconds 30",
    )
    hook.add_argument("--seconds", type=parse_seconds, default=30.0, metavar="S", help="for a reset (default: 30)")
    hook.set_defaults(inject=None)
    _add_fault_parsers(actions)
    return parser


def _add_fault_parsers(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    def fault(example: str, summary: str, inject: Inject) -> Callable[..., object]:
        """Add the action that `example` starts with, and return its `add_argument`."""
        parser = actions.add_parser(
            example.partition(" ")[0],
            help=summary,
            description=f"{summary[0].upper()}{summary[1:]}.",
            epilog=f"example: elastic-watchdog simulate {example}",
        )
        parser.add_argument("--gpu", required=True, metavar="INDEX_OR_UUID", help="as shown by `list`, or `all`")
        parser.set_defaults(inject=inject)
        return parser.add_argument

    add = fault(
        "lose --gpu 2 --event",
        "drop off the bus: calls return GPU_IS_LOST",
        lambda sim, gpu, args: sim.lose(gpu, event=args.event, listed=args.listed),
    )
    add("--event", action="store_true", help="also send a GPU-unavailable event")
    add("--listed", action="store_true", help="the driver still counts the GPU but cannot open it")

    fault("reset-required --gpu 2", "calls return RESET_REQUIRED", lambda sim, gpu, _: sim.reset_required(gpu))

    add = fault(
        "driver-error --gpu 2", "calls return an error", lambda sim, gpu, args: sim.driver_error(gpu, args.code)
    )
    add("--code", type=int, default=UNKNOWN_ERROR, metavar="N", help="NVML error code (default: %(default)s, unknown)")

    add = fault("xid --gpu 2 --code 79", "send an Xid event", lambda sim, gpu, args: sim.xid(gpu, args.code))
    add("--code", type=int, required=True, metavar="N", help="the Xid, for example 79")

    add = fault(
        "ecc --gpu 2 --count 3 --corrected",
        "add ECC errors (uncorrectable by default) and send an event",
        lambda sim, gpu, args: sim.ecc(gpu, args.count, corrected=args.corrected),
    )
    add("--count", type=int, default=1, metavar="N", help="number of errors (default: 1)")
    add("--corrected", action="store_true", help="add corrected errors instead")

    add = fault(
        "remap-failure --gpu 2 --pending",
        "fail to remap a bad memory row",
        lambda sim, gpu, args: sim.remap_pending(gpu) if args.pending else sim.remap_failure(gpu),
    )
    add("--pending", action="store_true", help="the row will be remapped at the next reset")

    add = fault(
        "recovery-action --gpu 2 --code 1",
        "set the driver's recovery action (field 230) and send an event",
        lambda sim, gpu, args: sim.recovery_action(gpu, args.code),
    )
    codes = "0 none, 1 reset, 2 reboot, 3 drain P2P, 4 drain and reset, ..."
    add("--code", type=int, required=True, metavar="N", help=codes)

    add = fault(
        "throttle --gpu 2 --reason thermal",
        "throttle the clocks",
        lambda sim, gpu, args: sim.throttle(gpu, Throttle(args.reason)),
    )
    add("--reason", choices=[reason.value for reason in Throttle], default="thermal", help="default: %(default)s")

    add = fault(
        "temperature --gpu 2 --celsius 91",
        "set the temperature",
        lambda sim, gpu, args: sim.temperature(gpu, args.celsius),
    )
    add("--celsius", type=int, required=True, metavar="N")

    fault("hang --gpu 1", "calls never return", lambda sim, gpu, _: sim.hang(gpu))

    add = fault(
        "latency --gpu 1 --ms 500",
        "delay every call",
        lambda sim, gpu, args: sim.latency(gpu, timedelta(milliseconds=args.milliseconds)),
    )
    add("--milliseconds", "--ms", type=int, required=True, metavar="N", help="0 removes the delay")

    add = fault(
        "flap --gpu 1 --period 4",
        "alternate between lost and present",
        lambda sim, gpu, args: sim.flap(gpu, timedelta(seconds=args.period)),
    )
    add("--period", type=parse_seconds, default=2.0, metavar="SECONDS", help="length of one cycle (default: 2)")

    add = fault(
        "nvlink-down --gpu 2 --link 3",
        "take an NVLink down",
        lambda sim, gpu, args: sim.nvlink_down(gpu, None if args.all_links else args.link, up=args.up),
    )
    add("--link", type=int, default=0, metavar="N", help="link index (default: 0)")
    add("--all-links", action="store_true", help="all of the GPU's links")
    add("--up", action="store_true", help="bring it back instead")

    add = fault(
        "nvlink-errors --gpu 2 --link 3 --count 100",
        "add errors on an NVLink",
        lambda sim, gpu, args: sim.nvlink_errors(gpu, args.link, args.count),
    )
    add("--link", type=int, default=0, metavar="N", help="link index (default: 0)")
    add("--count", type=int, default=1, metavar="N", help="errors of each kind (default: 1)")

    add = fault(
        "fabric --gpu 2 --fault bandwidth",
        "report a fault of the NVLink fabric",
        lambda sim, gpu, args: sim.fabric_unhealthy(gpu, args.fault),
    )
    add("--fault", choices=FABRIC_FAULTS, default="route", help="default: %(default)s")

    add = fault(
        "pcie-width --gpu 2 --lanes 8", "narrow the PCIe link", lambda sim, gpu, args: sim.pcie_width(gpu, args.lanes)
    )
    add("--lanes", type=int, default=8, metavar="N", help="of 16 (default: 8)")

    add = fault(
        "pcie-replays --gpu 2 --count 50", "add PCIe replays", lambda sim, gpu, args: sim.pcie_replays(gpu, args.count)
    )
    add("--count", type=int, default=1, metavar="N", help="number of replays (default: 1)")

    fault("replace --gpu 2", "swap in a healthy GPU with a new UUID", lambda sim, gpu, _: sim.replace(gpu))
    fault("heal --gpu all", "clear all faults and counters", lambda sim, gpu, _: sim.heal(gpu))


def run_simulate(args: argparse.Namespace, out: Callable[[str], object] = print) -> int:
    """Run the action, print the resulting GPU states, and return the exit status."""
    try:
        with Simulator.open(args.runtime_dir) as simulator:
            if "seconds" in args:
                serve_repairs(simulator, args.runtime_dir, args.seconds, out)
            elif args.inject is None and args.json:
                out(json.dumps([asdict(gpu) for gpu in simulator.list()], indent=2))
            else:
                for gpu in simulator.list() if args.inject is None else _inject_fault(simulator, args):
                    out(format_gpu(gpu))
    except SimulatorError as error:
        print_error(f"elastic-watchdog simulate: {error}")
        return error.exit_code
    return 0


def _inject_fault(simulator: Simulator, args: argparse.Namespace) -> Iterator[GpuState]:
    """Apply the fault to each selected GPU, and yield its new state."""
    for selector in [str(gpu.index) for gpu in simulator.list()] if args.gpu == "all" else [args.gpu]:
        name = args.inject(simulator, selector, args) or selector
        gpus = {gpu.uuid: gpu for gpu in simulator.list()}
        yield list(gpus.values())[int(name)] if name.isdecimal() else gpus[resolve_gpu_uuid(name, gpus)]


def format_gpu(gpu: GpuState) -> str:
    state = "lost" if gpu.lost else "faulty" if gpu.faults else "healthy"
    notes = [*(["spare"] if gpu.spare else []), *gpu.faults]
    return f"{gpu.index:>2}  {gpu.uuid}  {gpu.temperature_c:>3} C  {state:<7}  {', '.join(notes)}".rstrip()


def parse_seconds(text: str) -> float:
    """Parse a positive duration of at most a day for argparse. Raises ValueError."""
    value = float(text)
    if not 0 < value <= 86_400:
        raise ValueError
    return value
