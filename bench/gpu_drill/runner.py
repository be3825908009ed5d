"""Runs parts life by life, within a budget, and writes what each has found as soon as it is over."""

from __future__ import annotations

import asyncio
import json
import math
import os
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import psutil

from bench.gpu_drill.parts import PARTS, STARTUP_ESTIMATE_S, Part, merge_flags
from bench.gpu_drill.results import INTERRUPTED, PASSED, REFUSED, PartResult, result_path, write_result
from bench.gpu_drill.session import V2_RUNNER_ENV, ConfigRejectedError, DaemonSession, DrillConfig, start_session
from bench.lib import deployment, nvml
from bench.lib.cli import log_progress
from bench.lib.report import Machine, steal_fraction
from bench.lib.servers import tail_log
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay
from elastic_daemon.errors import ElasticError

RECORDED_ENV_VARS = (V2_RUNNER_ENV, "VLLM_BATCH_INVARIANT", "NCCL_MULTI_RANK_GPU_ENABLE", "VLLM_NCCL_SO_PATH")
PART_ERRORS = (*deployment.RUN_ERRORS, KeyError, OSError)
SHUTDOWN_RESERVE_S = 20.0
"""To stop the daemon and to write what was found."""


@dataclass
class DrillRunner:
    """`budget_s`: from now on. `again`: also parts that have a result. `verdicts` of what was run, `skipped` what was
    not, and why."""

    config: DrillConfig
    out_dir: Path
    variant: str | None = None
    budget_s: float = math.inf
    rerun: bool = False
    verdicts: dict[str, str] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    started_at: float = field(default_factory=time.monotonic)

    @property
    def succeeded(self) -> bool:
        """A cell that is refused with a reason is as good as one that is proven."""
        return all(verdict in (PASSED, REFUSED) for verdict in self.verdicts.values())

    @property
    def remaining_s(self) -> float:
        """What may be spent before the daemon has to be stopped."""
        return self.started_at + self.budget_s - time.monotonic() - SHUTDOWN_RESERVE_S

    async def run(self, names: Sequence[str]) -> None:
        """Parts with the same flags share one life of the daemon."""
        self.out_dir.mkdir(parents=True, exist_ok=True)
        lives: dict[tuple[str, ...], list[Part]] = {}
        for name in names:
            if result_path(self.out_dir, name, self.variant).exists() and not self.rerun:
                self.skipped[name] = "there is a result"
            elif name == "fp8" and self.config.model is None:
                self.skipped[name] = "needs --model"
            else:
                lives.setdefault(merge_flags(PARTS[name].flags, self.config.serve_args), []).append(PARTS[name])
        with ProgressDisplay(make_console(stderr=True)) as display:
            for flags, rest in lives.items():
                parts = rest
                while parts:
                    parts = await self._run_session(flags, parts, display)
        spent = time.monotonic() - self.started_at
        log_progress(f"done in {spent:.0f} s: {self.verdicts or 'nothing'}; left out: {self.skipped or 'nothing'}")

    def _fits_budget(self, part: Part, start_s: float = 0.0) -> bool:
        if (seconds := part.estimate_s(self.config) + start_s) <= self.remaining_s:
            return True
        self.skipped[part.name] = f"takes about {seconds:.0f} s, and {max(0.0, self.remaining_s):.0f} s are left"
        return False

    async def _run_session(self, flags: tuple[str, ...], parts: list[Part], display: ProgressDisplay) -> list[Part]:
        """Returns the parts that another life has to be begun for, since this one could not go on."""
        parts = [part for part in parts if self._fits_budget(part, STARTUP_ESTIMATE_S[self.config.device])]
        if not parts:
            return []
        begun, log = False, self.out_dir / ("-".join(filter(None, (parts[0].name, self.variant))) + ".log")
        try:
            # The limit holds for all of the life, so that nothing outlives the budget.
            async with asyncio.timeout(_to_timeout(self.remaining_s)):
                async with start_session(self.config, flags, log, display, self.remaining_s) as life:
                    while parts:
                        part = parts.pop(0)
                        if self._fits_budget(part):
                            begun = True
                            if not await self._run_part(part, flags, life):
                                break
        except ConfigRejectedError as error:
            unable = PartResult(refused=str(error))
        except PART_ERRORS as error:
            log_progress(f"the life of this daemon ended: {type(error).__name__}: {error}")
            if begun:
                return parts
            log_progress(f"its log ends with:\n{tail_log(log)}")
            unable = PartResult(problems=[f"no life: {type(error).__name__}: {error}"[:1000]])
        else:
            return parts
        for part in parts:
            self._save_result(part, flags, unable, None)
        return []

    async def _run_part(self, part: Part, flags: tuple[str, ...], session: DaemonSession) -> bool:
        """Returns whether the daemon can serve another part."""
        findings, seconds, times = PartResult(), part.estimate_s(self.config), psutil.cpu_times()
        log_progress(f"{part.name}: {part.description} (about {seconds:.0f} s)")
        try:
            async with asyncio.timeout(_to_timeout(min(self.remaining_s, 60 + 2 * seconds))):
                await part.run(session, findings, part.num_trials(self.config))
        except asyncio.CancelledError:
            findings.cut = True
            raise
        except PART_ERRORS as error:
            findings.cut = isinstance(error, TimeoutError) and self.remaining_s <= 1
            findings.problems.append(f"{type(error).__name__}: {error}")
            if not isinstance(error, ElasticError | TimeoutError):
                log_progress(traceback.format_exc())
            return False
        finally:
            findings.summarize_timings()  # of what there is, where the part has not come to its end
            findings.figures["steal time"] = steal_fraction(times, psutil.cpu_times())
            self._save_result(part, flags, findings, session)
            if findings.verdict not in (PASSED, INTERRUPTED):
                log_progress(f"the log of the daemon ends with:\n{tail_log(session.log)}")
        return True

    def _save_result(
        self, part: Part, flags: tuple[str, ...], findings: PartResult, session: DaemonSession | None
    ) -> None:
        self.verdicts[part.name] = findings.verdict
        seen = nvml.query_driver() if self.config.device == "cuda" else None
        machine = Machine.detect()
        body = {
            **findings.to_json(),
            "date": datetime.now(UTC).isoformat(timespec="seconds"),
            "trial": self.config.device != "cuda",
            "gpu": seen.name if seen else "",
            "driver": seen.version if seen else "",
            "versions": {**machine.versions, **nvml.nccl_versions()},
            "cell": describe_matrix_cell(flags, os.environ, self.config.sampling),
            "setting": asdict(self.config),
            "flags": list(flags),
            "environment": {name: os.environ[name] for name in RECORDED_ENV_VARS if name in os.environ},
            "machine": asdict(machine),
            "life": {"start_s": session.start_s, "model": session.model, "calm": session.baseline} if session else None,
        }
        path = write_result(self.out_dir, part.name, self.variant, body)
        lines = [f"{bar}: {'met' if bar.met else 'NOT MET'}" for bar in findings.bars]
        lines += [*findings.problems, *filter(None, [findings.refused]), f"written to {path}"]
        log_progress("\n    ".join([f"{part.name}: {findings.verdict}", *lines]))


def _to_timeout(seconds: float) -> float | None:
    return None if seconds == math.inf else max(1.0, seconds)


def describe_matrix_cell(flags: tuple[str, ...], environment: Mapping[str, str], sampling: str = "greedy") -> str:
    """Where in the matrix flags and environment lie, as far as they say; how streams are sampled, if not greedily."""
    runner = {"0": "V1", "1": "V2"}.get(environment.get(V2_RUNNER_ENV, ""), "default runner")
    scheduling = "default scheduling"
    for flag in flags:
        scheduling = {"--async-scheduling": "async", "--no-async-scheduling": "sync"}.get(flag, scheduling)
    config = flags[flags.index("--eplb-config") + 1] if "--eplb-config" in flags else ""
    balancing = {True: ", async EPLB", False: ", sync EPLB"}.get(json.loads(config or "{}").get("use_async"), "")
    streams = "" if sampling == "greedy" else f", {sampling} streams"
    return f"{runner}, {scheduling}, {'eager' if '--enforce-eager' in flags else 'graphs'}{balancing}{streams}"
