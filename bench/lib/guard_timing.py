"""Times what the integrity checks add to every step: the logits guard, and the monitor's look at its schedule.

Real steps run with and without them in random order, in one process. A loop over the guard alone would run from warm
caches, and two processes differ by more than the result.
"""

import contextlib
import random
import tempfile
import time
from collections.abc import Iterator, Mapping
from statistics import median

from vllm import SamplingParams
from vllm.platforms import current_platform
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.engine.core import EngineCore

from bench.lib.kv_pool import distinct_prompts
from bench.lib.side_by_side import Workload
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker
from elastic_daemon.rank.integrity.monitor import NullIntegrityMonitor, start_monitor
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

SECONDS = 20.0  # per workload


class _NoGuard:
    def begin_step(self) -> None: ...

    def end_step(self, output: object, _num_draft_tokens: object) -> object:
        return output


class _SingleRank:
    """An engine without peers or a front end, whose steps are as short as they can be."""

    def __init__(self, core: EngineCore) -> None:
        self._core, worker = core, get_driver_worker(core.model_executor)
        self._runner, self._random = worker.model_runner, random.Random(0)
        self._hooked = [module for module in self._runner.get_model().modules() if module._forward_hooks]
        monitor = start_monitor((0, 1), worker, StepTracker(NullHeartbeatPage()), lambda _: None)
        self._monitors = {True: monitor, False: NullIntegrityMonitor()}

    def _time_step(self, checked: bool) -> float:
        with contextlib.ExitStack() as stack:
            stack.enter_context(
                override_attrs(self._runner, logits_guard=self._runner.logits_guard if checked else _NoGuard())
            )
            for module in self._hooked:
                stack.enter_context(override_attrs(module, _forward_hooks=module._forward_hooks if checked else {}))
            started = time.perf_counter()
            self._core.step_fn()
            self._monitors[checked].after_step(None)
            return time.perf_counter() - started

    def serve(self, load: Workload, seed: str) -> Iterator[dict[bool, float]]:
        """Serve one batch, and yield the seconds of each pair of consecutive steps, by whether the checks were on."""
        core, params = self._core, SamplingParams(temperature=0, max_tokens=load.output, ignore_eos=True)
        for index, sampling in enumerate(distinct_prompts(seed, load.streams, load.prompt)):
            request = EngineCoreRequest(
                f"{seed} {index}", sampling.fields["prompt"], None, params, None, 0.0, None, None, None
            )
            core.add_request(*core.preprocess_add_request(request))
        while core.scheduler.has_requests() or core.batch_queue:
            yield {checked: self._time_step(checked) for checked in self._random.sample((True, False), 2)}


def time_guard(model: str, workloads: Mapping[str, Workload]) -> Iterator[tuple[str, float, float]]:
    """Yield each workload with the host's seconds that the checks add to a step, and those of the step.

    Both are medians, which leave out the occasional checksums and audits.
    """
    length = max(load.prompt + load.output for load in workloads.values())
    deployment = build_deployment(
        ["--model", model, "--max-model-len", str(length)], 1, 0, current_platform.device_type
    )
    with tempfile.TemporaryDirectory() as scratch:
        plan = RankPlan(0, (0,), deployment.slots, scratch, integrity_checks=True)
        rank = _SingleRank(EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False))
        for name, load in workloads.items():
            pairs: list[dict[bool, float]] = []
            deadline = time.monotonic() + SECONDS
            while time.monotonic() < deadline:
                pairs += rank.serve(load, f"{name} {len(pairs)}")
            yield name, median(pair[True] - pair[False] for pair in pairs), median(pair[False] for pair in pairs)
