"""Check expert reloading in each published weight format, using tiny generated checkpoints.

A rank loses half of its experts and reloads them from the checkpoint, and its output is compared with stock vLLM's.
Each format prints one line of JSON, with a reason if it failed. OUT receives the same lines in `formats.jsonl`, and the
end of each process's log in `formats.log`.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from bench.gpu.formats.checkpoints import FORMATS, write_format_checkpoint
from bench.lib.cli import EXIT_STATUS_HELP, add_count

MAX_LOG_CHARS = 12_000
ROLES = ("stock", "recovered")

TokenLogprobs = Sequence[Sequence[Sequence[float]]]
"""For each prompt, its (token, logprob) pairs."""


def compare_outputs(stock: TokenLogprobs, recovered: TokenLogprobs) -> tuple[int, float]:
    """Return the number of matching tokens and the largest logprob difference, up to each prompt's first mismatch.

    A mismatch at a near-tie is tolerated, because its logprob difference is small.
    """
    matching, max_difference = 0, 0.0
    for expected, actual in zip(stock, recovered, strict=True):
        for (expected_token, expected_logprob), (token, logprob) in zip(expected, actual, strict=True):
            if math.isnan(difference := abs(expected_logprob - logprob)):  # `max` would ignore it
                return matching, math.inf
            max_difference = max(max_difference, difference)
            if token != expected_token:
                break
            matching += 1
    return matching, max_difference


def evaluate_format(name: str, stock: Mapping[str, Any], recovered: Mapping[str, Any]) -> dict[str, Any]:
    """Return a format's result line, given the outputs of the two child processes."""
    result: dict[str, Any] = {"format": name, "ok": False}
    for role, output in zip(ROLES, (stock, recovered), strict=True):
        result[role] = {key: value for key, value in output.items() if key != "said"}
    outputs = {"stock vLLM": stock, "rank": recovered}
    if errors := [f"{label}: {output['error']}" for label, output in outputs.items() if "error" in output]:
        return {**result, "reason": "; ".join(errors)}
    tokens, difference = compare_outputs(stock["said"], recovered["said"])
    result |= {"tokens": tokens, "of": sum(map(len, stock["said"])), "apart": round(difference, 4)}
    if not recovered["lost"]:
        return {**result, "reason": "no expert was lost"}
    if recovered["wrong"]:
        return {**result, "reason": f"{recovered['wrong']} slots do not match the checkpoint"}
    if difference > FORMATS[name].logprob_tolerance:
        return {**result, "reason": f"logprobs differ by more than {FORMATS[name].logprob_tolerance}"}
    return {**result, "ok": True}


def run_child(role: str, name: str, model: Path, log: Path, timeout_s: float, moe_backend: str = "") -> dict[str, Any]:
    """Run `child_main` in a new process group, kill that group afterwards, and return the output."""
    started_at, output_path = time.monotonic(), log.with_suffix(".json")
    command = [sys.executable, "-m", "bench.gpu.formats", str(output_path), "--as", role, "--model", str(model)]
    command.append(f"--moe-backend={moe_backend or FORMATS[name].moe_backend}")
    with log.open("wb") as log_file:
        process = subprocess.Popen(command, stdout=log_file, stderr=log_file, start_new_session=True)
        try:
            output = {"error": f"exited with status {process.wait(timeout_s)}: {_last_line(log)}"}
        except subprocess.TimeoutExpired:
            output = {"error": f"timed out after {timeout_s:.0f} s: {_last_line(log)}"}
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    if output_path.exists():
        output = json.loads(output_path.read_text())
    return {**output, "seconds": round(time.monotonic() - started_at, 1)}


def _last_line(log: Path) -> str:
    return next(reversed(log.read_text(errors="replace").splitlines()), "no output")


def child_main(role: str, moe_backend: str, model: str, result_path: Path) -> None:
    from bench.gpu.formats import generate

    dtype = "float32" if generate.DEVICE == "cpu" else "bfloat16"
    try:
        if role == "stock":
            output = generate.generate_stock(model, dtype, moe_backend)
        else:
            output = generate.generate_after_recovery(model, dtype, moe_backend, experimental=True)
    except BaseException as error:
        traceback.print_exc()
        output = {"error": f"{type(error).__name__}: {error}"[:1000]}
    partial = result_path.with_suffix(".part")
    partial.write_text(json.dumps(output))
    partial.rename(result_path)
    sys.stdout.flush()
    os._exit(0)  # vLLM's threads can block a normal exit


def run_formats(
    names: Sequence[str], scratch: Path, jobs: int, timeout_s: float, moe_backend: str
) -> Iterator[dict[str, Any]]:
    """Yield the result of each format as it completes."""

    def run_format(name: str) -> dict[str, Any]:
        model = scratch / name
        try:
            write_format_checkpoint(name, model)
        except Exception as error:
            return {"format": name, "ok": False, "reason": f"writing the checkpoint: {type(error).__name__}: {error}"}
        with ThreadPoolExecutor(len(ROLES)) as children:
            stock, recovered = children.map(
                lambda role: run_child(role, name, model, scratch / f"{name}-{role}.log", timeout_s, moe_backend), ROLES
            )
        return evaluate_format(name, stock, recovered)

    with ThreadPoolExecutor(jobs) as pool:
        for future in as_completed([pool.submit(run_format, name) for name in names]):
            yield future.result()


def _parse_formats(text: str) -> list[str]:
    names = text.split(",")
    if unknown := sorted(set(names) - FORMATS.keys()):
        raise argparse.ArgumentTypeError(f"unknown format: {', '.join(unknown)}; choose from {', '.join(FORMATS)}")
    return names


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.gpu.formats",
        description=__doc__,
        epilog=EXIT_STATUS_HELP.splitlines()[0],
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("out", type=Path, metavar="OUT", help="result directory")
    parser.add_argument("--formats", type=_parse_formats, default=list(FORMATS), metavar="A,B", help="default: all")
    add_count(parser, "--jobs", max(1, min(8, (os.cpu_count() or 1) // 2)), "formats to check in parallel")
    add_count(parser, "--limit", 150, "timeout per process, in seconds", "S")
    parser.add_argument("--moe-backend", default="", metavar="NAME", help="default: one with a short compile time")
    parser.add_argument("--as", choices=ROLES, dest="role", help=argparse.SUPPRESS)
    parser.add_argument("--model", help=argparse.SUPPRESS)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    if args.role:
        child_main(args.role, args.moe_backend, args.model, args.out)
    args.out.mkdir(parents=True, exist_ok=True)
    failed = False
    with (
        tempfile.TemporaryDirectory() as scratch,
        (args.out / "formats.jsonl").open("w") as results,
        (args.out / "formats.log").open("w") as logs,
    ):
        for result in run_formats(args.formats, Path(scratch), args.jobs, args.limit, args.moe_backend):
            failed |= not result["ok"]
            print(line := json.dumps(result), flush=True)
            print(line, file=results, flush=True)
            for log in sorted(Path(scratch).glob(f"{result['format']}-*.log")):
                print(f"=== {log.stem}\n{log.read_text(errors='replace')[-MAX_LOG_CHARS:]}", file=logs, flush=True)
    return int(failed)
