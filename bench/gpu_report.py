"""Check this machine's GPUs with a published model, and print a short report.

Each step is another benchmark or test suite, whose results and log go to --out. A step that has a result is skipped, so
the same command resumes an interrupted run. Delete a step's JSON file to repeat it.
"""

import argparse
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from bench.lib import nvml
from bench.lib.cli import EXIT_INTERRUPTED, add_count, add_serve_args, log_progress, write_json
from bench.lib.report import Machine

MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
PYTHON = (sys.executable, "-m")


@dataclass(frozen=True)
class Step:
    make_command: Callable[[argparse.Namespace, Path], list[str]]
    """Also takes the file for the benchmark's own results."""
    summarize: Callable[[Mapping[str, Any]], Iterator[str]] = lambda _: iter(())


def _benchmark(module: str, *flags: str) -> Callable[[argparse.Namespace, Path], list[str]]:
    return lambda args, details: [
        *(*PYTHON, module, *flags, "--json", str(details), "--device", args.device, "--model", args.model),
        *("--ranks", str(args.ranks), "--ranks-per-gpu", str(args.ranks_per_gpu)),
        f"--serve-args={shlex.join(args.serve_args)}",
    ]


def _corruption_drill(args: argparse.Namespace, _: Path) -> list[str]:
    settings = (f"ELASTIC_DEVICE={args.device}", f"ELASTIC_RANKS_PER_GPU={args.ranks_per_gpu}")
    return ["env", *settings, *PYTHON, "elastic_daemon.cli", "drill", "--fault", "corrupt", "--ranks", str(args.ranks)]


def summarize_chat(details: Mapping[str, Any]) -> Iterator[str]:
    for phase in details["phases"]:
        lost = f"{phase['lost']} of {phase['streams']} requests lost"
        yield f"{phase['name']}: {lost}, longest wait for a token {phase['max_itl_s'] * 1000:.0f} ms"


def summarize_steady(details: Mapping[str, Any]) -> Iterator[str]:
    rates: dict[int, dict[str, list[float]]] = {}
    for run in details["rounds"]:
        for load in run["figures"]:
            rates.setdefault(load["clients"], {}).setdefault(run["side"], []).append(load["tokens_per_s"])
    for clients, sides in rates.items():
        if {"ours", "stock"} <= sides.keys():
            ours, stock = median(sides["ours"]), median(sides["stock"])
            yield f"{clients} at a time: {ours:.0f} tokens/s, {ours / stock:.2f} of stock vLLM"


STEPS: Mapping[str, Step] = {
    "chat": Step(_benchmark("bench.chat"), summarize_chat),
    "throughput": Step(
        _benchmark("bench.steady", "--clients=1,16,64", "--prompts=64", "--seconds=3", "--warm-up=2"), summarize_steady
    ),
    "corruption": Step(_corruption_drill),
    "tests": Step(lambda *_: [*PYTHON, "pytest", "-q", "tests/gpu"]),
}


def run_step(name: str, args: argparse.Namespace) -> None:
    """Run a step unless it has a result. An interrupted step leaves none."""
    if (result := args.out / f"{name}.json").exists():
        return
    details, log, started_at = args.out / f"{name}-details.json", args.out / f"{name}.log", time.monotonic()
    details.unlink(missing_ok=True)
    log_progress(f"{name}: running, see {log}")
    with log.open("wb") as output:
        command = STEPS[name].make_command(args, details)
        status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
    figures = list(STEPS[name].summarize(json.loads(details.read_text()))) if details.exists() else []
    write_json(result, {"passed": status == 0, "seconds": time.monotonic() - started_at, "figures": figures})


def read_results(out: Path) -> dict[str, dict[str, Any]]:
    return {name: json.loads(path.read_text()) for name in STEPS if (path := out / f"{name}.json").exists()}


def format_results(results: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    for name in STEPS:
        if (result := results.get(name)) is None:
            yield f"{name}: not run"
        else:
            yield f"{name}: {'passed' if result['passed'] else f'FAILED, see {name}.log'} ({result['seconds']:.0f} s)"
            yield from (f"  {line}" for line in result["figures"])


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu_report", description=__doc__)
    parser.add_argument(
        "--out", type=Path, default="build/gpu-report", metavar="DIR", help="results and logs (default: %(default)s)"
    )
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=list(STEPS), help="default: all")
    parser.add_argument("--model", default=MODEL, help="directory or Hugging Face id (default: %(default)s)")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cuda", help="cpu only tests this command")
    add_count(parser, "--ranks", 3, "ranks of the daemon")
    add_count(parser, "--ranks-per-gpu", 1, "ranks that share a GPU", "R")
    add_serve_args(parser, "vLLM flags for all servers")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    args, driver = parser.parse_args(argv), nvml.query_driver()
    if args.device == "cuda" and not (driver and driver.gpus):
        parser.error("NVIDIA's driver reports no GPU")
    args.out.mkdir(parents=True, exist_ok=True)
    try:
        for name in args.steps:
            run_step(name, args)
    except KeyboardInterrupt:
        log_progress("interrupted; the same command resumes")
        return EXIT_INTERRUPTED
    results = read_results(args.out)
    gpus = f"{driver.name}, driver {driver.version}" if driver else "no GPU"
    libraries = "".join(f", {name} {version}" for name, version in nvml.nccl_versions().items())
    print(f"{gpus}; {Machine.detect()}{libraries}", f"{args.model}, {args.ranks} ranks", sep="\n")
    print(*format_results(results), sep="\n")
    return 0 if all(result["passed"] for result in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
