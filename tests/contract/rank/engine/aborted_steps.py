"""Runs requests on a rank whose steps are aborted repeatedly. Arguments: SCRATCH_DIR [VLLM_FLAG ...].

Steps are aborted as late as possible, with the maximum in flight, and produce NaN logits and KV cache entries, as after
an aborted collective. With flags, the rank is built as one that may get peers.

It prints one JSON object with the tokens of each prompt, without and with aborts. It fails if an
integrity check raises an alarm.
"""

import json
import sys
from typing import Any

import torch
from vllm.platforms import current_platform
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.v1.engine.llm_engine import LLMEngine

from bench.gpu.formats.integrity import IntegrityChecks
from elastic_daemon.cli.drill.load import make_prompts
from elastic_daemon.rank.worker.abort_cleanup import KVBlockSanitizer
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

FLAGS = (
    *("--enforce-eager", "--max-model-len", "256", "--kv-cache-memory-bytes", str(16 << 20)),
    *("--max-num-batched-tokens", "256", "--max-num-seqs", "8"),
    *("--gpu-memory-utilization", "0.05"),  # the GPU may be shared
)
PROMPTS = make_prompts(4)
TOKENS = 40
ABORT_INTERVAL = 3  # in steps, so that requests advance in between


def make_engine(scratch: str, *flags: str) -> Any:
    device = current_platform.device_type
    deployment = build_deployment(
        ["--model", str(BUNDLED_MODEL), *FLAGS, *flags], 1, 0, device, max_ranks=2 if flags else 1, experimental=True
    )
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch, integrity_checks=True))
    engine = LLMEngine(config, LocalExecutor, log_stats=False)
    if device == "cpu" and not VLLM.has_runner_v1:  # as the GPU worker does
        core = engine.engine_core.engine_core
        core.scheduler._needs_block_sanitizing = True
        runner = get_driver_worker(core.model_executor).model_runner
        layers = config.compilation_config.static_forward_context.values()
        runner.kv_block_zeroer = KVBlockSanitizer(layers, core.scheduler.kv_cache_config.num_blocks)
    return engine


def abort_steps(core: Any) -> None:
    """Launch as many steps as the batch queue holds, and abort them."""
    worker = get_driver_worker(core.model_executor)
    layers = worker.vllm_config.compilation_config.static_forward_context.values()
    caches = [layer.kv_cache for layer in layers if isinstance(getattr(layer, "kv_cache", None), torch.Tensor)]
    before = [cache.clone() for cache in caches]
    models = worker.model_runner._loaded_models.models  # including a draft model
    norms = [weight for model in models for name, weight in model.named_parameters() if name.endswith(".norm.weight")]
    intact = [weight.clone() for weight in norms]
    for weight in norms:
        weight.fill_(float("nan"))
    for _ in range(core.batch_queue_size):
        step = core.scheduler.schedule()
        if core.model_executor.execute_model(step) is None:
            core.model_executor.sample_tokens(core.scheduler.get_grammar_bitmask(step))
    for weight, old in zip(norms, intact, strict=True):
        weight.copy_(old)
    for cache, old in zip(caches, before, strict=True):
        cache.masked_fill_(cache != old, float("nan"))
    core.batch_queue.clear()
    worker.leave_group()
    core.scheduler.roll_back_steps()


def tokens(engine: Any, *, disturbed: bool) -> list[list[int]]:
    params = SamplingParams(
        temperature=0.0, max_tokens=TOKENS, ignore_eos=True, output_kind=RequestOutputKind.FINAL_ONLY
    )
    for number, prompt in enumerate(PROMPTS):
        engine.add_request(str(number), prompt, params)
    finished: dict[str, list[int]] = {}
    steps = 0
    while engine.has_unfinished_requests():
        steps += 1
        if disturbed and steps % ABORT_INTERVAL == 0:
            abort_steps(engine.engine_core.engine_core)
        finished |= {output.request_id: list(output.outputs[0].token_ids) for output in engine.step()}
    return [finished[str(number)] for number in range(len(PROMPTS))]


def main(scratch: str, *flags: str) -> None:
    engine = make_engine(scratch, *flags)
    worker = get_driver_worker(engine.engine_core.engine_core.model_executor)
    worker.verify_step()
    checks = IntegrityChecks(worker)
    with torch.inference_mode():
        report = {"undisturbed": tokens(engine, disturbed=False), "aborted": tokens(engine, disturbed=True)}
    checks.assert_clean()
    checks.assert_finds_flipped_bits()
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
