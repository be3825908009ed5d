"""Whether experts in each published format survive: what a rank says that has lost half of its experts and loaded them
again from the checkpoint, beside what stock vLLM says.

Writes tiny checkpoints for it. For each format there is a line of JSON, with the reason if something is wrong. OUT gets
the same lines in `formats.jsonl`, and the end of what each process logged in `formats.log`.
"""

from __future__ import annotations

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
from bench.lib.cli import EXIT_STATUS_HELP, positive_int

MAX_LOG_CHARS = 12_000
"""Characters of a process's log that are kept."""

TokenLogprobs = Sequence[Sequence[Sequence[float]]]
"""For each prompt, the tokens with their log-probabilities."""


def compare_outputs(stock: TokenLogprobs, recovered: TokenLogprobs) -> tuple[int, float]:
    """How many tokens are the same until the first other one of each prompt, and how far log-probabilities lie apart
    until then. Of two tokens that are almost equally likely, either may come: then that is little, too."""
    alike, apart = 0, 0.0
    for one, two in zip(stock, recovered, strict=True):
        for (want, likely), (got, found) in zip(one, two, strict=True):
            if math.isnan(likely - found):  # which `max` would pass over
                return alike, math.inf
            apart = max(apart, abs(likely - found))
            if want != got:
                break
            alike += 1
    return alike, apart


def evaluate_format(name: str, stock: Mapping[str, Any], recovered: Mapping[str, Any]) -> dict[str, Any]:
    """The line of a format. `stock`, `other`: what the two processes answered."""
    line: dict[str, Any] = {"format": name, "ok": False}
    for who, answer in (("stock", stock), ("recovered", recovered)):
        line[who] = {key: value for key, value in answer.items() if key != "said"}
    if errors := [
        f"{who}: {answer['error']}" for who, answer in (("stock vLLM", stock), ("rank", recovered)) if "error" in answer
    ]:
        return {**line, "reason": "; ".join(errors)}
    tokens, apart = compare_outputs(stock["said"], recovered["said"])
    line |= {"tokens": tokens, "of": sum(map(len, stock["said"])), "apart": round(apart, 4)}
    if not recovered["lost"]:
        return {**line, "reason": "no expert was lost"}
    if recovered["wrong"]:
        return {**line, "reason": f"{recovered['wrong']} slots are not what the checkpoint has"}
    if apart > FORMATS[name].logprob_tolerance:
        return {**line, "reason": f"log-probabilities differ by more than {FORMATS[name].logprob_tolerance}"}
    return {**line, "ok": True}


def run_child(role: str, name: str, model: Path, log: Path, timeout_s: float, moe_backend: str = "") -> dict[str, Any]:
    """What `python -m bench.gpu.formats` says as one of the two processes. They end with all that they have started."""
    began = time.monotonic()
    said = log.with_suffix(".json")
    command = [
        sys.executable,
        "-m",
        "bench.gpu.formats",
        str(said),
        "--as",
        role,
        "--model",
        str(model),
        f"--moe-backend={moe_backend or FORMATS[name].moe_backend}",
    ]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
        try:
            process.wait(timeout_s)
            found = {"error": f"ended with status {process.returncode}: {_last_line(log)}"}
        except subprocess.TimeoutExpired:
            found = {"error": f"took longer than {timeout_s:.0f} s: {_last_line(log)}"}
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    if said.exists():
        found = json.loads(said.read_text())
    return {**found, "seconds": round(time.monotonic() - began, 1)}


def _last_line(log: Path) -> str:
    return next(iter(log.read_text(errors="replace").splitlines()[-1:]), "it said nothing")


def child_main(role: str, moe_backend: str, model: str, result_path: Path) -> None:
    """One of the two processes."""
    from vllm.platforms import current_platform

    from bench.gpu.formats import generate as recovered

    dtype = "float32" if current_platform.device_type == "cpu" else "bfloat16"
    try:
        if role == "stock":
            found = recovered.generate_stock(model, dtype, moe_backend)
        else:
            found = recovered.generate_after_recovery(model, dtype, moe_backend, experimental=True)
    except BaseException as error:
        traceback.print_exc()
        found = {"error": f"{type(error).__name__}: {error}"[:1000]}
    partial = result_path.with_suffix(".part")
    partial.write_text(json.dumps(found))
    partial.rename(result_path)
    sys.stdout.flush()
    os._exit(0)  # threads of vLLM may hold it up


def run_formats(
    names: Sequence[str], scratch: Path, jobs: int, timeout_s: float, moe_backend: str
) -> Iterator[dict[str, Any]]:
    """Of each format, as it is done."""

    def one(name: str) -> dict[str, Any]:
        model = scratch / name
        try:
            write_format_checkpoint(name, model)
        except Exception as error:
            return {"format": name, "ok": False, "reason": f"its checkpoint: {type(error).__name__}: {error}"}
        with ThreadPoolExecutor(2) as both:
            stock, other = both.map(
                lambda who: run_child(who, name, model, scratch / f"{name}-{who}.log", timeout_s, moe_backend),
                ("stock", "recovered"),
            )
        return evaluate_format(name, stock, other)

    with ThreadPoolExecutor(jobs) as pool:
        for done in as_completed([pool.submit(one, name) for name in names]):
            yield done.result()


def _parse_formats(text: str) -> list[str]:
    names = text.split(",")
    if unknown := set(names) - FORMATS.keys():
        raise argparse.ArgumentTypeError(
            f"no such format: {', '.join(sorted(unknown))}; there are {', '.join(FORMATS)}"
        )
    return names


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.gpu.formats",
        description=__doc__,
        epilog=EXIT_STATUS_HELP.partition(" Bars")[0],
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("out", type=Path, metavar="OUT", help="folder for the results")
    parser.add_argument("--formats", type=_parse_formats, default=list(FORMATS), metavar="A,B", help="default: all")
    jobs = max(1, min(8, (os.cpu_count() or 1) // 2))
    parser.add_argument(
        "--jobs", type=positive_int, default=jobs, metavar="N", help="formats at once (here: %(default)s)"
    )
    parser.add_argument(
        "--limit", type=positive_int, default=150, metavar="S", help="seconds for each process (%(default)s)"
    )
    parser.add_argument("--moe-backend", default="", metavar="NAME", help="default: one that compiles little")
    parser.add_argument("--as", choices=("stock", "recovered"), dest="who", help=argparse.SUPPRESS)
    parser.add_argument("--model", help=argparse.SUPPRESS)
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = make_parser().parse_args(arguments)
    if chosen.who:
        child_main(chosen.who, chosen.moe_backend, chosen.model, chosen.out)
    chosen.out.mkdir(parents=True, exist_ok=True)
    wrong = 0
    with (
        tempfile.TemporaryDirectory() as scratch,
        (chosen.out / "formats.jsonl").open("w") as results,
        (chosen.out / "formats.log").open("w") as kept,
    ):
        for line in run_formats(chosen.formats, Path(scratch), chosen.jobs, chosen.limit, chosen.moe_backend):
            wrong += not line["ok"]
            print(text := json.dumps(line), flush=True)
            print(text, file=results, flush=True)
            for log in sorted(Path(scratch).glob(f"{line['format']}-*.log")):
                print(f"=== {log.stem}\n{log.read_text(errors='replace')[-MAX_LOG_CHARS:]}", file=kept, flush=True)
    return min(wrong, 1)
