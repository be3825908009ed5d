"""A running daemon that several drill parts share."""

import asyncio
import contextlib
import json
import os
import re
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.gpu_drill.token_diff import TokenDiffCounts
from bench.lib.cli import log_progress
from bench.lib.deployment import MANY_EXCLUSIONS_FLAGS, DaemonUnderLoad, control_get, run_reference, under_load
from bench.lib.group_changes import BASELINE_S
from bench.lib.load_generator import Window, tokens_per_s
from bench.lib.metrics import parse_samples
from bench.lib.servers import http_client, recovery_causes, tail_log
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, start_daemon
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.errors import ElasticError, StartError

START_TIMEOUT_S = {"cuda": 280.0, "cpu": 180.0}
BASELINE_WINDOW_S = 5.0
COPY_TIMEOUT_S = 120.0
STABLE_POLLS = 4
"""Copying experts to host memory counts as complete after this many equal counts, one second apart."""
EXPERT_BYTES_METRIC = "elastic_expert_load_bytes_total"
LOADED_TOKENS_METRIC = "vllm:external_prefix_cache_hits_total"
VERIFY_TIMEOUT_S = 300.0

GPU_ENVIRONMENT = {"NCCL_MULTI_RANK_GPU_ENABLE": "1", "VLLM_USE_FLASHINFER_SAMPLER": "0"}
CONFIG_ERROR_PATTERN = re.compile(r".*\bstatus 2\b")
"""Matches the first line of the StartError for a daemon that exited because of its configuration."""


class ConfigRejectedError(Exception):
    """The daemon rejected its configuration at startup."""


@dataclass(frozen=True)
class DrillConfig:
    """The settings that all parts of a drill share. Each field is a flag of `bench.gpu_drill`."""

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
        flags = "--device", self.device, "--ranks-per-gpu", str(self.effective_ranks_per_gpu), *MANY_EXCLUSIONS_FLAGS
        # Half of the ranks must be able to hold all experts. That is the default only for the bundled model.
        return flags if self.model is None else (*flags, "--survive-losses", str(self.ranks - self.half_ranks))

    @property
    def effective_ranks_per_gpu(self) -> int:
        return self.ranks_per_gpu or (self.ranks if self.device == "cuda" else 1)

    @property
    def half_ranks(self) -> int:
        return max(1, self.ranks // 2)


@dataclass
class DaemonSession:
    daemon: DaemonHandle
    config: DrillConfig
    log: Path
    start_s: float
    model: str = ""
    reference: list[StreamResult] = field(default_factory=list)  # a run without faults
    baseline: dict[str, float] = field(default_factory=dict)

    @property
    def runtime_dir(self) -> Path:
        return self.daemon.control.runtime_dir

    async def measure_baseline(self) -> None:
        """Record the reference with simultaneous streams, then measure staggered ones, as the parts use them."""
        self.model, config = (await self.daemon.health())["model"], self.config
        self.reference = await run_reference(
            self.daemon, config.streams, config.tokens, config.sampling, config.logprobs
        )
        async with self.under_load() as (deployment, outcome):
            await asyncio.sleep(BASELINE_S)
            since = time.monotonic()
            await asyncio.sleep(BASELINE_WINDOW_S)
            max_gap_s = deployment.load.timeline.max_gap(Window(since, time.monotonic()))
        throughput = round(tokens_per_s(self.reference), 1)
        self.baseline = {"tokens_per_s": throughput, "longest_wait_s": max_gap_s, "changed": outcome.changed}
        log_progress(f"  baseline: {self.baseline}")

    @contextlib.asynccontextmanager
    async def under_load(self) -> AsyncIterator[tuple[DaemonUnderLoad, TokenDiffCounts]]:
        """Keep clients streaming inside the context. The counts are complete when it exits."""
        outcome, config = TokenDiffCounts(), self.config
        async with under_load(self.daemon, self.reference, config.ranks, outcome, config.logprobs) as deployment:
            yield deployment, outcome

    async def wait_for_host_copies(self) -> None:
        """Wait until the ranks stop copying experts to host memory. Until then, a recovery may read the checkpoint."""
        counts: list[int] = []
        deadline = time.monotonic() + COPY_TIMEOUT_S
        while len(counts) < STABLE_POLLS or len(set(counts[-STABLE_POLLS:])) > 1:
            if time.monotonic() > deadline:
                raise TimeoutError(f"experts are still being copied to host memory after {COPY_TIMEOUT_S:g} s")
            counts.append((await control_get(self.daemon, "/placement")).json()["host_copies"])
            await asyncio.sleep(1.0)
        log_progress(f"  {counts[-1]} expert copies in host memory")

    def delete_host_copies(self) -> None:
        """Delete the expert copies in host memory. The daemon only notices when a rank needs one."""
        for copy in (self.runtime_dir / "experts").glob("*.expert"):
            copy.unlink(missing_ok=True)

    def logged_events(self, name: str) -> list[dict[str, Any]]:
        """Return the log events of this name. Several processes write the log, so a line can hold two events."""
        fields = r"(?:[^{}\n]|\{[^{}\n]*\})*"  # with one level of nested objects
        matches = re.findall(rf'\{{{fields}"event": "{name}"{fields}\}}', self.log.read_text(errors="replace"))
        return list(map(json.loads, matches))

    def follow_log(self, name: str) -> Callable[[], list[dict[str, Any]]]:
        """Return a function that returns the events of this name that are logged from now on."""
        start = len(self.logged_events(name))
        return lambda: self.logged_events(name)[start:]

    async def expert_bytes(self) -> dict[str, int]:
        """Return the bytes of experts that ranks have loaded, by source."""
        text = (await control_get(self.daemon, "/metrics")).text
        return {sample.labels["source"]: int(sample.value) for sample in parse_samples(text, EXPERT_BYTES_METRIC)}

    async def loaded_tokens(self) -> int:
        """Return the number of prompt tokens that were loaded from offloaded KV blocks."""
        async with http_client(self.daemon.url, 30.0) as client:
            text = (await client.get("/metrics")).text
        return int(sum(sample.value for sample in parse_samples(text, LOADED_TOKENS_METRIC)))

    async def count_wrong_slots(self) -> int:
        """Verify all expert slots and return the number of wrong ones, or -1 if verification failed without any."""
        response = await control_get(self.daemon, "/experts/verify", VERIFY_TIMEOUT_S)
        body = response.json()
        if response.status_code != 200:
            raise ElasticError(f"/experts/verify returned {response.status_code}: {body}")
        wrong = sum(len(slots) for slots in body["wrong_slots"].values())
        return wrong if wrong or body["ok"] else -1


@contextlib.asynccontextmanager
async def start_session(
    config: DrillConfig, flags: Sequence[str], log: Path, display: ProgressDisplay, timeout_s: float
) -> AsyncIterator[DaemonSession]:
    """Start a daemon and measure its baseline. Raise ConfigRejectedError, ElasticError or TimeoutError."""
    os.environ["ELASTIC_LOG_FORMAT"] = "json"
    if config.device == "cuda":
        for name, value in GPU_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
    if config.model is not None:
        os.environ["ELASTIC_MODEL"] = config.model
    flags = (*config.serve_flags, *flags)
    log_progress(f"starting a daemon: {config.ranks} ranks, {' '.join(flags)}; log {log}")
    started_at, timeout_s = time.monotonic(), min(timeout_s, START_TIMEOUT_S[config.device])
    try:
        async with start_daemon(config.ranks, display, flags, log, timeout_s) as daemon:
            session = DaemonSession(daemon, config, log, time.monotonic() - started_at)
            log_progress(f"  serving after {session.start_s:.1f} s")
            if config.model is not None:  # the bundled model is copied within a second
                await session.wait_for_host_copies()
            await session.measure_baseline()
            if causes := await recovery_causes(daemon):
                raise ElasticError(f"the group changed before any fault was injected: {causes[0]}")
            yield session
    except StartError as error:
        if not CONFIG_ERROR_PATTERN.match(str(error)):
            raise
        reasons = re.findall(r"^elastic-daemon: (.*)$", tail_log(log, 200), re.MULTILINE)
        raise ConfigRejectedError(reasons[-1] if reasons else tail_log(log, 5)) from error
