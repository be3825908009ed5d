"""One life of a daemon that several parts of the drill share."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.gpu_drill.token_diff import TokenDiffCounts
from bench.lib import deployment
from bench.lib.cli import log_progress
from bench.lib.deployment import MANY_EXCLUSIONS_FLAGS, DaemonUnderLoad
from bench.lib.group_changes import BASELINE_S
from bench.lib.load_generator import Window
from bench.lib.metrics import parse_samples
from bench.lib.servers import http_client, recovery_causes, tail_log
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, start_daemon
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.errors import ElasticError, StartError
from elastic_daemon.process.runtime_dir import InheritedRuntimeDir
from elastic_daemon.settings.schema import admin_key_header

START_TIMEOUT_S = {"cuda": 280.0, "cpu": 180.0}
BASELINE_WINDOW_S = 5.0
COPY_TIMEOUT_S = 120.0
STABLE_POLLS = 4
"""So many looks in a row, a second apart, find no more copies."""
EXPERT_BYTES_METRIC = "elastic_expert_load_bytes_total"
LOADED_TOKENS_METRIC = "vllm:external_prefix_cache_hits_total"
VERIFY_TIMEOUT_S = 300.0

GPU_ENVIRONMENT = {"NCCL_MULTI_RANK_GPU_ENABLE": "1", "VLLM_USE_FLASHINFER_SAMPLER": "0"}
V2_RUNNER_ENV = "VLLM_USE_V2_MODEL_RUNNER"
CONFIG_ERROR_MARKER = "exit status 2 "


class ConfigRejectedError(Exception):
    """The daemon does not start with these flags, and says why."""


@dataclass(frozen=True)
class DrillConfig:
    """What all lives of a run have in common. `trials`: instead of each part's own number. `sampling`: of `MODES`."""

    device: str = "cuda"
    ranks: int = 4
    ranks_per_gpu: int | None = None
    serve_args: tuple[str, ...] = ()
    model: str | None = None
    streams: int = 8
    tokens: int = 120
    logprobs: int | None = None
    sampling: str = "greedy"
    watch_minutes: float = 5.0
    trials: int | None = None

    @property
    def serve_flags(self) -> tuple[str, ...]:
        options = (
            "--device",
            self.device,
            "--ranks-per-gpu",
            str(self.effective_ranks_per_gpu),
            *MANY_EXCLUSIONS_FLAGS,
        )
        # The bundled model is served so that half of the ranks can hold all experts; any other one has to be told.
        return options if self.model is None else (*options, "--survive-losses", str(self.ranks - self.half_ranks))

    @property
    def effective_ranks_per_gpu(self) -> int:
        """Ranks on one GPU."""
        return self.ranks_per_gpu or (self.ranks if self.device == "cuda" else 1)

    @property
    def half_ranks(self) -> int:
        return max(1, self.ranks // 2)


@dataclass
class DaemonSession:
    """`reference`: an undisturbed run. `calm`: what streams were like without any disturbance."""

    daemon: DaemonHandle
    config: DrillConfig
    log: Path
    start_s: float
    model: str = ""
    reference: list[StreamResult] = field(default_factory=list)
    baseline: dict[str, float] = field(default_factory=dict)

    @property
    def pid(self) -> int:
        assert self.daemon.process is not None
        return self.daemon.process.pid

    @property
    def runtime_dir(self) -> Path:
        return self.daemon.control.runtime_dir

    async def measure_baseline(self) -> None:
        """At once, and then staggered, as streams are under the load of a part."""
        self.model, setting = (await self.daemon.health())["model"], self.config
        self.reference = await deployment.run_reference(
            self.daemon, setting.streams, setting.tokens, setting.sampling, setting.logprobs
        )
        seconds = max(stream.ended for stream in self.reference) - min(stream.started for stream in self.reference)
        async with self.under_load() as (load, judged):
            await asyncio.sleep(BASELINE_S)
            since = time.monotonic()
            await asyncio.sleep(BASELINE_WINDOW_S)
            wait_s = load.load.timeline.max_gap(Window(since, time.monotonic()))
        tokens_per_s = round(sum(stream.tokens for stream in self.reference) / seconds, 1)
        self.baseline = {"tokens_per_s": tokens_per_s, "longest_wait_s": wait_s, "changed": judged.changed}
        log_progress(f"  undisturbed: {self.baseline}")

    @contextlib.asynccontextmanager
    async def under_load(self) -> AsyncIterator[tuple[DaemonUnderLoad, TokenDiffCounts]]:
        """Clients stream all the while; how that went is complete at the end."""
        judged, setting = TokenDiffCounts(), self.config
        async with deployment.under_load(
            self.daemon, self.reference, setting.ranks, judged, setting.logprobs
        ) as running:
            yield running, judged

    async def wait_for_host_copies(self) -> None:
        """Ranks copy experts to host memory while they serve, and a model of many gigabytes takes a while. What is not
        there when a rank dies would come from the checkpoint."""
        copies = [-1]
        deadline = time.monotonic() + COPY_TIMEOUT_S
        while len(copies) < STABLE_POLLS or len(set(copies[-STABLE_POLLS:])) > 1:
            if time.monotonic() > deadline:
                raise TimeoutError(f"experts are still copied to host memory after {COPY_TIMEOUT_S:g} s")
            async with self.daemon.control.async_client() as client:
                answer = await client.get(f"{self.daemon.control.base_url}/placement", headers=admin_key_header())
            copies.append(answer.json()["host_copies"])
            await asyncio.sleep(1.0)
        log_progress(f"  {copies[-1]} copies of experts in host memory")

    def delete_host_copies(self) -> None:
        """Those of experts in host memory. The daemon learns of it when a rank needs one."""
        runtime = InheritedRuntimeDir(self.runtime_dir, self.runtime_dir, None)
        for copy in runtime.list_expert_copies():
            runtime.expert_copy_path(*copy).unlink(missing_ok=True)

    def logged_events(self, name: str) -> list[dict[str, Any]]:
        """Events of the daemon's log. Processes share it, so that a line may have two of them."""
        fields = r"(?:[^{}\n]|\{[^{}\n]*\})*"  # one may be an object itself
        found = re.findall(rf'\{{{fields}"event": "{name}"{fields}\}}', self.log.read_text(errors="replace"))
        return [json.loads(one) for one in found]

    async def expert_bytes(self) -> dict[str, int]:
        """Of experts that ranks have taken in, by source: peer, host, checkpoint."""
        async with self.daemon.control.async_client() as client:
            text = (await client.get(f"{self.daemon.control.base_url}/metrics")).text
        return {sample.labels["source"]: int(sample.value) for sample in parse_samples(text, EXPERT_BYTES_METRIC)}

    async def loaded_tokens(self) -> int:
        """Of prompts, whose blocks had been offloaded."""
        async with http_client(self.daemon.url, 30.0) as asking:
            text = (await asking.get("/metrics")).text
        return int(sum(sample.value for sample in parse_samples(text, LOADED_TOKENS_METRIC)))

    async def count_wrong_slots(self) -> int:
        """Expert slots that do not hold what they should, as the ranks say after a look at all of them."""
        url, timeout = f"{self.daemon.control.base_url}/experts/verify", VERIFY_TIMEOUT_S
        async with self.daemon.control.async_client() as client:
            answer = await client.get(url, headers=admin_key_header(), timeout=timeout)
        body = answer.json()
        if answer.status_code != 200:
            raise ElasticError(f"/experts/verify: {answer.status_code}: {body}")
        wrong = sum(len(slots) for slots in body["wrong_slots"].values())
        return wrong if wrong or body["ok"] else -1


@contextlib.asynccontextmanager
async def start_session(
    config: DrillConfig, flags: Sequence[str], log: Path, display: ProgressDisplay, timeout_s: float
) -> AsyncIterator[DaemonSession]:
    """A daemon that serves, with an undisturbed run behind it. Raises Refused, ElasticError, TimeoutError."""
    os.environ["ELASTIC_LOG_FORMAT"] = "json"
    if config.device == "cuda":
        for name, value in GPU_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
    if config.model is not None:
        os.environ["ELASTIC_MODEL"] = config.model
    options = (*config.serve_flags, *flags)
    log_progress(f"starting a daemon: {config.ranks} ranks, {' '.join(options)}; log {log}")
    started = time.monotonic()
    timeout = min(timeout_s, START_TIMEOUT_S[config.device])
    try:
        async with start_daemon(config.ranks, display, options, log, timeout) as daemon:
            life = DaemonSession(daemon, config, log, time.monotonic() - started)
            log_progress(f"  serves after {life.start_s:.1f} s")
            if config.model is not None:  # the bundled one is copied within a second
                await life.wait_for_host_copies()
            await life.measure_baseline()
            if causes := await recovery_causes(daemon):
                raise ElasticError(f"its group has changed before anything was done to it: {causes[0]}")
            yield life
    except StartError as error:
        if CONFIG_ERROR_MARKER in str(error):
            said = [line for line in tail_log(log, 200).splitlines() if line.startswith("elastic-daemon: ")]
            raise ConfigRejectedError(
                said[-1].removeprefix("elastic-daemon: ") if said else tail_log(log, 5)
            ) from error
        raise
