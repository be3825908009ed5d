"""Times the logits guard inside real steps. A loop over the guard alone would run from warm caches, and too fast."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from vllm import SamplingParams
from vllm.platforms import current_platform
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.core import EngineCore

from bench.lib.kv_pool import distinct_prompts
from bench.lib.side_by_side import Workload
from elastic_daemon.rank.integrity.logits_guard import LogitsGuard
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

GUARD_METHODS = ("begin_step", "_on_logits", "end_step")
ROUNDS = 8


def time_guard(model: str, workloads: Mapping[str, Workload]) -> Iterator[tuple[str, float, float]]:
    """Yield each workload with the host's seconds per step in the guard, and in the whole step.

    This builds a single rank in this process. Its steps wait for no peer, so the guard's share is at its largest.
    """
    calls: list[float] = []

    def timed(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            started = time.perf_counter()
            result = method(*args)
            calls.append(time.perf_counter() - started)
            return result

        return call

    for method in GUARD_METHODS:
        setattr(LogitsGuard, method, timed(getattr(LogitsGuard, method)))
    length = max(load.prompt + load.output for load in workloads.values())
    deployment = build_deployment(
        ["--model", model, "--max-model-len", str(length)], 1, 0, current_platform.device_type
    )
    with tempfile.TemporaryDirectory() as scratch:
        plan = RankPlan(0, (0,), deployment.slots, scratch, integrity_checks=True)
        core = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False)
        for name, load in workloads.items():
            _serve(core, load, name)  # a warm-up
            calls.clear()
            steps = [seconds for number in range(ROUNDS) for seconds in _serve(core, load, f"{name} {number}")]
            yield name, sum(calls) / len(steps), sum(steps) / len(steps)


def _serve(core: EngineCore, load: Workload, seed: str) -> list[float]:
    """Serve one batch, and return the duration of each step."""
    params = SamplingParams(temperature=0, max_tokens=load.output, ignore_eos=True)
    for index, sampling in enumerate(distinct_prompts(seed, load.streams, load.prompt)):
        request = EngineCoreRequest(
            f"{seed} {index}", sampling.fields["prompt"], None, params, None, 0.0, None, None, None
        )
        core.add_request(*core.preprocess_add_request(request))
    steps = []
    while core.scheduler.has_requests() or core.batch_queue:
        started = time.perf_counter()
        core.step_fn()
        steps.append(time.perf_counter() - started)
    return steps
