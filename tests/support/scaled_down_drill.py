"""Serve a scaled-down model with its published command, kill a rank, and compare the output with stock vLLM's.

The command is unchanged except for the number of GPUs and nodes, step size limits, multimodal input, and one flag that
needs Blackwell.
"""

import asyncio
import contextlib
import json
import math
import os
import re
import shlex
import signal
import statistics
from dataclasses import dataclass, field
from unittest import mock

from bench.gpu_drill.session import LOADED_TOKENS_METRIC
from bench.lib.load_generator import FaultTrigger
from bench.lib.metrics import parse_samples
from bench.lib.ports import find_free_ports
from bench.lib.servers import ServerConfig, ServerKind, ServerSpec, StockServer, http_client, recovery_causes
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay, RankProcesses, start_daemon
from elastic_daemon.cli.drill.load import make_prompts, run_streams
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.settings.environment import admin_key_header
from tests.contract.models.published_models import DRAFTING
from tests.e2e.disaggregated import LOOPBACK

PROMPTS = ["a", "count b", "reverse c", "what follows d", *(" ".join(make_prompts(110)[start:]) for start in (0, 1))]
"""The long prompts exceed the window of sparse attention."""
TOKENS, LOGPROBS = 32, 20
START_TIMEOUT_S, NAN_TIMEOUT_S = 900.0, 20.0
MAX_DEVIATION = 0.15
"""In nats, as measured by `logprob_deviation`."""

SMALL = ("--max-model-len", "4096", "--max-num-seqs", "8", "--max-num-batched-tokens", "512", "--language-model-only")
SMALL += ("--kv-cache-memory-bytes", str(512 << 20), "--gpu-memory-utilization", "0.04")
LAYOUT = re.compile(
    r" (-dp|--port|--api-server-count|--tensor-parallel-size|--max-cudagraph-capture-size|--data-parallel-[\w-]+)"
    r"([ =][\d.]+)?"
)
BLACKWELL_ONLY = "--attention_config.indexer_kv_dtype=mxfp4"
STOCK_FLAGS = re.compile(r"--(kv-cache-dtype|block-size|tokenizer-mode|quantization|moe-backend(?= marlin))[ =]\S+")
"""The flags that stock vLLM gets too. It runs in one process, without graphs, speculative decoding or connectors."""


@dataclass(frozen=True)
class ScaledCommand:
    """A published command, reduced to one GPU. `model` is a directory."""

    model: str
    ranks: int
    shards: int
    flags: tuple[str, ...]
    stock_flags: tuple[str, ...]

    @property
    def decodes(self):
        """True for a decode instance, which needs another server for prefill."""
        return any("NixlConnector" in flag for flag in self.flags)


def scale_down(command, models, more=()):
    """Scale down the arguments of `vllm serve`. The directory `models` holds scaled-down models under their hub ids."""
    ranks = 2 if re.search(r" (-dp|--data-parallel-size) ", command) else 1
    shards = 2 if re.search(r"--tensor-parallel-size[ =][2-9]", command) else 1
    for name in DRAFTING:
        command = command.replace(name, str(models / name))
    model, *flags = shlex.split(LAYOUT.sub("", command).replace(BLACKWELL_ONLY, ""))
    stock_flags = [word for found in STOCK_FLAGS.finditer(command) for word in found[0].split()]
    return ScaledCommand(str(models / model), ranks, shards, (*flags, *SMALL, *more), (*stock_flags, *SMALL, *more))


def logprob_deviation(expected, streams):
    """Return the largest standard deviation, over all positions, of the logprob differences of unchosen tokens."""
    worst = 0.0
    for one, other in zip(expected, streams, strict=True):
        if other.error or one.token_ids != other.token_ids:
            return math.inf
        for token, wanted, found in zip(one.token_ids, one.logprobs, other.logprobs, strict=True):
            both = (wanted.keys() & found.keys()) - {token}
            if len(both) < LOGPROBS // 4:
                return math.inf
            worst = max(worst, statistics.pstdev(wanted[one] - found[one] for one in both))
    return worst


async def generate(url, salt, on_token=None, prefill_url=None):
    """Stream all prompts, prefilled at `prefill_url` if given. Requests with the same `salt` share KV blocks."""
    bodies = [{"cache_salt": salt} for _ in PROMPTS]
    if prefill_url is not None:
        async with http_client(prefill_url, START_TIMEOUT_S) as http:
            for prompt, fields in zip(PROMPTS, bodies, strict=True):
                body = {"prompt": prompt, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
                response = await http.post("/v1/completions", json=body)
                fields["kv_transfer_params"] = response.raise_for_status().json()["kv_transfer_params"]
    samplings = [Sampling("", fields) for fields in bodies]
    streams = await run_streams(url, PROMPTS, TOKENS, on_token, LOGPROBS, None, samplings)
    assert not (errors := [stream.error for stream in streams if stream.error]), errors
    return streams


def free_nixl_ports():
    """Give servers that start within this context their own NIXL side channel ports."""
    return mock.patch.dict(os.environ, LOOPBACK, VLLM_NIXL_SIDE_CHANNEL_PORT=str(find_free_ports(2)))


@contextlib.contextmanager
def stock(command, device, log, *more):
    flags = ("--enforce-eager", *command.stock_flags, *more)
    with free_nixl_ports():
        server = StockServer(
            ServerSpec("stock", ServerKind.STOCK),
            ServerConfig(device, command.model, 1, 1, flags, START_TIMEOUT_S),
            log,
        )
    try:
        yield server
    finally:
        server.stop()


async def generate_with_stock(command, device, log):
    with stock(command, device, log) as server:
        await server.wait_until_healthy()
        return await generate(server.url, "stock")


@dataclass
class DrillOutcome:
    """What a drill observed.

    Attributes:
        streams: The streams from before, during and after the kill.
        external_tokens: The number of tokens whose KV blocks came through a connector.
    """

    streams: dict = field(default_factory=dict)
    events: list = field(default_factory=list)
    experts_verified: bool = False
    external_tokens: float = 0


async def run_drill(command, device, log):
    """Kill rank 0, so that the survivor changes its position in the group. A single rank is restarted instead."""
    options = [command.model, "--device", device, "--tensor-parallel-size", str(command.shards), *command.flags]
    options += ["--hold-timeout", str(START_TIMEOUT_S)]
    if device == "cuda":
        options += ["--ranks-per-gpu", str(command.ranks * command.shards)]
    async with contextlib.AsyncExitStack() as servers:
        other = None
        if command.decodes:
            role = json.dumps({"kv_connector": "NixlConnector", "kv_role": "kv_producer"})
            other = servers.enter_context(
                stock(command, device, log.with_suffix(".other"), "--kv-transfer-config", role)
            )
        display = servers.enter_context(ProgressDisplay(make_console(stderr=True)))
        with free_nixl_ports():
            daemon = await servers.enter_async_context(
                start_daemon(command.ranks, display, options, log, START_TIMEOUT_S)
            )
        if other is not None:
            await other.wait_until_healthy()
        return await _kill_and_compare(daemon, other and other.url, device == "cuda")


async def _kill_and_compare(daemon, prefill_url, on_gpu):
    outcome = DrillOutcome()
    outcome.streams["before"] = await generate(daemon.url, "first", None, prefill_url)
    assert not (causes := await recovery_causes(daemon)), causes
    with contextlib.closing(RankProcesses(0, (await daemon.health())["ranks"][0]["pids"][-1:])) as victim:
        strike = FaultTrigger(lambda: victim.send_signal(signal.SIGKILL), len(PROMPTS) * TOKENS / 2)
        outcome.streams["during"] = await generate(daemon.url, "second", strike.on_tokens, prefill_url)
    async with daemon.control.async_client() as control:
        verified = await control.get(
            f"{daemon.control.base_url}/experts/verify", headers=admin_key_header(), timeout=60
        )
        outcome.experts_verified = verified.json().get("ok", False)
    outcome.streams["after"] = await generate(daemon.url, "second")
    if on_gpu:
        # The embedding of a newline is NaN. A kernel that derives an index from NaN would crash every survivor.
        nan_prompts = ["\n", f"\n{PROMPTS[-1]}", f"{PROMPTS[-1]}\n"]
        streams = await asyncio.wait_for(run_streams(daemon.url, nan_prompts, 4), NAN_TIMEOUT_S)
        assert not (errors := [stream.error for stream in streams if stream.error]), errors
    outcome.events = await daemon.events()
    async with http_client(daemon.url) as http:
        metrics = (await http.get("/metrics")).text
    outcome.external_tokens = sum(sample.value for sample in parse_samples(metrics, LOADED_TOKENS_METRIC))
    return outcome


def _count_failure_recoveries(events):
    """Count the recoveries that began with no rank on standby. The others are the startup and joins."""
    count, on_standby = 0, False
    for name in (event["event"] for event in events):
        if name in ("rank_standby", "regrouping"):
            on_standby = name == "rank_standby"
        count += name == "recovery_started" and not on_standby
    return count


def assert_survived(command, expected, outcome):
    deviations = {when: logprob_deviation(expected, streams) for when, streams in outcome.streams.items()}
    assert max(deviations.values()) <= MAX_DEVIATION, deviations
    assert outcome.experts_verified
    assert _count_failure_recoveries(outcome.events) == 1, outcome.events
    assert outcome.external_tokens or not command.decodes
