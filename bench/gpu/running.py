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

from bench import deployment
from bench.command import say
from bench.gpu import driver
from bench.gpu.life import RUNNER_VARIABLE, Life, Refused, Setting, lived
from bench.gpu.parts import PARTS, START_S, Part, options
from bench.gpu.results import CUT, PASSED, REFUSED, Findings, file_of, write
from bench.machine import Machine, stolen_share
from bench.servers import tail
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import Display
from elastic_daemon.errors import ElasticError

RECORDED = (RUNNER_VARIABLE, "VLLM_BATCH_INVARIANT", "NCCL_MULTI_RANK_GPU_ENABLE", "VLLM_NCCL_SO_PATH")
ERRORS = (*deployment.ERRORS, KeyError, OSError)
STOP_S = 20.0
"""To stop the daemon and to write what was found."""


@dataclass
class Running:
    """`budget_s`: from now on. `again`: also parts that have a result. `verdicts` of what was run, `skipped` what was
    not, and why."""

    setting: Setting
    out: Path
    variant: str | None = None
    budget_s: float = math.inf
    again: bool = False
    verdicts: dict[str, str] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    began: float = field(default_factory=time.monotonic)

    @property
    def good(self) -> bool:
        """A cell that is refused with a reason is as good as one that is proven."""
        return all(verdict in (PASSED, REFUSED) for verdict in self.verdicts.values())

    @property
    def left(self) -> float:
        """What may be spent before the daemon has to be stopped."""
        return self.began + self.budget_s - time.monotonic() - STOP_S

    async def run(self, names: Sequence[str]) -> None:
        """Parts with the same flags share one life of the daemon."""
        self.out.mkdir(parents=True, exist_ok=True)
        lives: dict[tuple[str, ...], list[Part]] = {}
        for name in names:
            if file_of(self.out, name, self.variant).exists() and not self.again:
                self.skipped[name] = "there is a result"
            elif name == "fp8" and self.setting.model is None:
                self.skipped[name] = "needs --model"
            else:
                lives.setdefault(options(PARTS[name].flags, self.setting.serve_args), []).append(PARTS[name])
        with Display(make_console(stderr=True)) as display:
            for flags, rest in lives.items():
                parts = rest
                while parts:
                    parts = await self._live(flags, parts, display)
        spent = time.monotonic() - self.began
        say(f"done in {spent:.0f} s: {self.verdicts or 'nothing'}; left out: {self.skipped or 'nothing'}")

    def _fits(self, part: Part, start_s: float = 0.0) -> bool:
        if (seconds := part.seconds(self.setting) + start_s) <= self.left:
            return True
        self.skipped[part.name] = f"takes about {seconds:.0f} s, and {max(0.0, self.left):.0f} s are left"
        return False

    async def _live(self, flags: tuple[str, ...], parts: list[Part], display: Display) -> list[Part]:
        """Returns the parts that another life has to be begun for, since this one could not go on."""
        parts = [part for part in parts if self._fits(part, START_S[self.setting.device])]
        if not parts:
            return []
        begun, log = False, self.out / ("-".join(filter(None, (parts[0].name, self.variant))) + ".log")
        try:
            # The limit holds for all of the life, so that nothing outlives the budget.
            async with asyncio.timeout(_limit(self.left)):
                async with lived(self.setting, flags, log, display, self.left) as life:
                    while parts:
                        part = parts.pop(0)
                        if self._fits(part):
                            begun = True
                            if not await self._part(part, flags, life):
                                break
        except Refused as error:
            unable = Findings(refused=str(error))
        except ERRORS as error:
            say(f"the life of this daemon ended: {type(error).__name__}: {error}")
            if begun:
                return parts
            say(f"its log ends with:\n{tail(log)}")
            unable = Findings(problems=[f"no life: {type(error).__name__}: {error}"[:1000]])
        else:
            return parts
        for part in parts:
            self._keep(part, flags, unable, None)
        return []

    async def _part(self, part: Part, flags: tuple[str, ...], life: Life) -> bool:
        """Returns whether the daemon can serve another part."""
        findings, seconds, times = Findings(), part.seconds(self.setting), psutil.cpu_times()
        say(f"{part.name}: {part.does} (about {seconds:.0f} s)")
        try:
            async with asyncio.timeout(_limit(min(self.left, 60 + 2 * seconds))):
                await part.run(life, findings, part.count(self.setting))
        except asyncio.CancelledError:
            findings.cut = True
            raise
        except ERRORS as error:
            findings.cut = isinstance(error, TimeoutError) and self.left <= 1
            findings.problems.append(f"{type(error).__name__}: {error}")
            if not isinstance(error, ElasticError | TimeoutError):
                say(traceback.format_exc())
            return False
        finally:
            findings.worst()  # of what there is, where the part has not come to its end
            findings.figures["steal time"] = stolen_share(times, psutil.cpu_times())
            self._keep(part, flags, findings, life)
            if findings.verdict not in (PASSED, CUT):
                say(f"the log of the daemon ends with:\n{tail(life.log)}")
        return True

    def _keep(self, part: Part, flags: tuple[str, ...], findings: Findings, life: Life | None) -> None:
        self.verdicts[part.name] = findings.verdict
        seen = driver.ask() if self.setting.device == "cuda" else None
        machine = Machine.here()
        body = {
            **findings.to_json(),
            "date": datetime.now(UTC).isoformat(timespec="seconds"),
            "trial": self.setting.device != "cuda",
            "gpu": seen.name if seen else "",
            "driver": seen.version if seen else "",
            "versions": {**machine.versions, **driver.nccl_versions()},
            "cell": cell_of(flags, os.environ, self.setting.sampling),
            "setting": asdict(self.setting),
            "flags": list(flags),
            "environment": {name: os.environ[name] for name in RECORDED if name in os.environ},
            "machine": asdict(machine),
            "life": {"start_s": life.start_s, "model": life.model, "calm": life.calm} if life else None,
        }
        path = write(self.out, part.name, self.variant, body)
        lines = [f"{bar}: {'met' if bar.met else 'NOT MET'}" for bar in findings.bars]
        lines += [*findings.problems, *filter(None, [findings.refused]), f"written to {path}"]
        say("\n    ".join([f"{part.name}: {findings.verdict}", *lines]))


def _limit(seconds: float) -> float | None:
    return None if seconds == math.inf else max(1.0, seconds)


def cell_of(flags: tuple[str, ...], environment: Mapping[str, str], sampling: str = "greedy") -> str:
    """Where in the matrix flags and environment lie, as far as they say; how streams are sampled, if not greedily."""
    runner = {"0": "V1", "1": "V2"}.get(environment.get(RUNNER_VARIABLE, ""), "default runner")
    scheduling = "default scheduling"
    for flag in flags:
        scheduling = {"--async-scheduling": "async", "--no-async-scheduling": "sync"}.get(flag, scheduling)
    config = flags[flags.index("--eplb-config") + 1] if "--eplb-config" in flags else ""
    balancing = {True: ", async EPLB", False: ", sync EPLB"}.get(json.loads(config or "{}").get("use_async"), "")
    streams = "" if sampling == "greedy" else f", {sampling} streams"
    return f"{runner}, {scheduling}, {'eager' if '--enforce-eager' in flags else 'graphs'}{balancing}{streams}"
