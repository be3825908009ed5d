"""Runs drill parts within a time budget, and saves each result as soon as its part finishes."""

import asyncio
import json
import math
import os
import time
import traceback
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import psutil

from bench.gpu_drill.parts import PARTS, STARTUP_ESTIMATE_S, Part, merge_flags
from bench.gpu_drill.results import INTERRUPTED, PASSED, REFUSED, PartResult, result_path, write_result
from bench.gpu_drill.session import ConfigRejectedError, DaemonSession, DrillConfig, start_session
from bench.lib import deployment, nvml
from bench.lib.cli import log_progress
from bench.lib.report import Machine, steal_fraction
from bench.lib.servers import tail_log
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay
from elastic_daemon.errors import ElasticError

RECORDED_ENV_VARS = ("VLLM_BATCH_INVARIANT", "NCCL_MULTI_RANK_GPU_ENABLE", "VLLM_NCCL_SO_PATH")
PART_ERRORS = (*deployment.RUN_ERRORS, KeyError, OSError)
SHUTDOWN_RESERVE_S = 20.0
"""The part of the budget that is kept for stopping the daemon and writing results."""


@dataclass
class DrillRunner:
    config: DrillConfig
    out_dir: Path
    variant: str | None = None
    budget_s: float = math.inf
    rerun: bool = False  # also run parts that have a result
    verdicts: dict[str, str] = field(default_factory=dict)  # by part
    skipped: dict[str, str] = field(default_factory=dict)  # the reason, by part
    started_at: float = field(default_factory=time.monotonic)

    @property
    def succeeded(self) -> bool:
        return all(verdict in (PASSED, REFUSED) for verdict in self.verdicts.values())

    @property
    def remaining_s(self) -> float:
        return self.started_at + self.budget_s - time.monotonic() - SHUTDOWN_RESERVE_S

    async def run(self, names: Sequence[str]) -> None:
        """Run these parts. Those with the same flags share one daemon."""
        self.out_dir.mkdir(parents=True, exist_ok=True)
        parts_by_flags: dict[tuple[str, ...], list[Part]] = {}
        for name in names:
            if result_path(self.out_dir, name, self.variant).exists() and not self.rerun:
                self.skipped[name] = "already has a result"
            elif name == "fp8" and self.config.model is None:
                self.skipped[name] = "needs --model"
            else:
                flags = merge_flags(PARTS[name].flags, self.config.serve_args)
                parts_by_flags.setdefault(flags, []).append(PARTS[name])
        with ProgressDisplay(make_console(stderr=True)) as display:
            for flags, parts in parts_by_flags.items():
                pending = parts
                while pending:
                    pending = await self._run_session(flags, pending, display)
        elapsed_s = time.monotonic() - self.started_at
        log_progress(f"done in {elapsed_s:.0f} s: {self.verdicts or 'nothing'}; skipped: {self.skipped or 'nothing'}")

    def _fits_budget(self, part: Part, start_s: float = 0.0) -> bool:
        if (seconds := part.estimate_s(self.config) + start_s) <= self.remaining_s:
            return True
        self.skipped[part.name] = f"takes about {seconds:.0f} s, but only {max(0.0, self.remaining_s):.0f} s are left"
        return False

    async def _run_session(self, flags: tuple[str, ...], parts: list[Part], display: ProgressDisplay) -> list[Part]:
        """Run parts on one daemon. If it fails, return the remaining parts, which need a new daemon."""
        parts = [part for part in parts if self._fits_budget(part, STARTUP_ESTIMATE_S[self.config.device])]
        if not parts:
            return []
        any_started, log = False, self.out_dir / ("-".join(filter(None, (parts[0].name, self.variant))) + ".log")
        try:
            async with (
                asyncio.timeout(_to_timeout(self.remaining_s)),
                start_session(self.config, flags, log, display, self.remaining_s) as session,
            ):
                while parts:
                    if self._fits_budget(part := parts.pop(0)):
                        any_started = True
                        if not await self._run_part(part, flags, session):
                            break
        except ConfigRejectedError as error:
            result = PartResult(refused=str(error))
        except PART_ERRORS as error:
            log_progress(f"the daemon run failed: {type(error).__name__}: {error}")
            if any_started:
                return parts
            log_progress(f"the daemon's log ends with:\n{tail_log(log)}")
            result = PartResult(problems=[f"startup failed: {type(error).__name__}: {error}"[:1000]])
        else:
            return parts
        for part in parts:
            self._save_result(part, flags, result, None)
        return []

    async def _run_part(self, part: Part, flags: tuple[str, ...], session: DaemonSession) -> bool:
        """Run one part and save its result. Return False if the daemon should not be used for another part."""
        result, estimate_s, cpu_times = PartResult(), part.estimate_s(self.config), psutil.cpu_times()
        log_progress(f"{part.name}: {part.description} (about {estimate_s:.0f} s)")
        try:
            async with asyncio.timeout(_to_timeout(min(self.remaining_s, 60 + 2 * estimate_s))):
                await part.run(session, result, part.num_trials(self.config))
        except asyncio.CancelledError:
            result.cut = True
            raise
        except PART_ERRORS as error:
            result.cut = isinstance(error, TimeoutError) and self.remaining_s <= 1
            result.problems.append(f"{type(error).__name__}: {error}")
            if not isinstance(error, ElasticError | TimeoutError):
                log_progress(traceback.format_exc())
            return False
        finally:
            result.summarize_timings()  # in case the part did not get that far
            result.figures["steal time"] = steal_fraction(cpu_times, psutil.cpu_times())
            self._save_result(part, flags, result, session)
            if result.verdict not in (PASSED, INTERRUPTED):
                log_progress(f"the daemon's log ends with:\n{tail_log(session.log)}")
        return True

    def _save_result(
        self, part: Part, flags: tuple[str, ...], result: PartResult, session: DaemonSession | None
    ) -> None:
        self.verdicts[part.name] = result.verdict
        driver = nvml.query_driver() if self.config.device == "cuda" else None
        machine = Machine.detect()
        body = {
            **result.to_json(),
            "date": datetime.now(UTC).isoformat(timespec="seconds"),
            "trial": self.config.device != "cuda",
            "gpu": driver.name if driver else "",
            "driver": driver.version if driver else "",
            "versions": {**machine.versions, **nvml.nccl_versions()},
            "cell": describe_matrix_cell(flags, self.config.sampling),
            "setting": asdict(self.config),
            "flags": list(flags),
            "environment": {name: os.environ[name] for name in RECORDED_ENV_VARS if name in os.environ},
            "machine": asdict(machine),
            "life": {"start_s": session.start_s, "model": session.model, "calm": session.baseline} if session else None,
        }
        path = write_result(self.out_dir, part.name, self.variant, body)
        lines = [f"{target}: {'met' if target.met else 'NOT MET'}" for target in result.bars]
        lines += [*result.problems, *filter(None, [result.refused]), f"written to {path}"]
        log_progress("\n    ".join([f"{part.name}: {result.verdict}", *lines]))


def _to_timeout(seconds: float) -> float | None:
    return None if seconds == math.inf else max(1.0, seconds)


def describe_matrix_cell(flags: tuple[str, ...], sampling: str = "greedy") -> str:
    """Describe the scheduling, CUDA graph, EPLB and sampling modes of a run."""
    scheduling = "default scheduling"
    for flag in flags:
        scheduling = {"--async-scheduling": "async", "--no-async-scheduling": "sync"}.get(flag, scheduling)
    config = flags[flags.index("--eplb-config") + 1] if "--eplb-config" in flags else ""
    balancing = {True: ", async EPLB", False: ", sync EPLB"}.get(json.loads(config or "{}").get("use_async"), "")
    streams = "" if sampling == "greedy" else f", {sampling} streams"
    return f"{scheduling}, {'eager' if '--enforce-eager' in flags else 'graphs'}{balancing}{streams}"
