"""Requests of a rank whose steps are void again and again: `python -m ... SCRATCH_DIR [FLAG ...]`.

Steps are cut as late as they can be, with all that a device may have under way, and compute what is no number, as after
a collective that was aborted: logits, and all that they have written to the KV cache.

With flags for vLLM the rank is built as one that may get peers.

Prints one JSON object: the tokens of each prompt, undisturbed and with void steps.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import torch
from vllm.platforms import current_platform
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.v1.engine.llm_engine import LLMEngine

from elastic_daemon.cli.drill.load import make_prompts
from elastic_daemon.rank.worker.abort_cleanup import KVBlockSanitizer
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

FLAGS = (
    *("--enforce-eager", "--max-model-len", "256", "--kv-cache-memory-bytes", str(16 << 20)),
    *("--max-num-batched-tokens", "256", "--max-num-seqs", "8"),
    *("--gpu-memory-utilization", "0.05"),  # others may use the GPU
)
PROMPTS = make_prompts(4)
TOKENS = 40
EVERY = 3
"""Steps from one void one to the next: requests have to get on in between."""


def make_engine(scratch: str, *flags: str) -> Any:
    device = current_platform.device_type
    deployment = build_deployment(
        ["--model", str(BUNDLED_MODEL), *FLAGS, *flags], 1, 0, device, max_ranks=2 if flags else 1, experimental=True
    )
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch))
    engine = LLMEngine(config, LocalExecutor, log_stats=False)
    if device == "cpu":  # what its worker does on a GPU
        core = engine.engine_core.engine_core
        core.scheduler._needs_block_sanitizing = True
        runner = get_driver_worker(core.model_executor).model_runner
        layers = config.compilation_config.static_forward_context.values()
        runner.set_kv_block_zeroer(KVBlockSanitizer(layers, core.scheduler.kv_cache_config.num_blocks))
    return engine


def void_steps(core: Any) -> None:
    """The group ends while all steps are under way that the scheduler has planned."""
    worker = get_driver_worker(core.model_executor)
    layers = worker.vllm_config.compilation_config.static_forward_context.values()
    caches = [layer.kv_cache for layer in layers if isinstance(getattr(layer, "kv_cache", None), torch.Tensor)]
    before = [cache.clone() for cache in caches]
    models = worker.model_runner._loaded_models.models  # one that drafts, too
    norms = [weight for model in models for name, weight in model.named_parameters() if name.endswith(".norm.weight")]
    intact = [weight.clone() for weight in norms]
    for weight in norms:
        weight.fill_(float("nan"))
    for _ in range(core.batch_queue_size):
        planned = core.scheduler.schedule()
        if core.model_executor.execute_model(planned) is None:
            core.model_executor.sample_tokens(core.scheduler.get_grammar_bitmask(planned))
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
    ended: dict[str, list[int]] = {}
    steps = 0
    while engine.has_unfinished_requests():
        steps += 1
        if disturbed and steps % EVERY == 0:
            void_steps(engine.engine_core.engine_core)
        ended |= {output.request_id: list(output.outputs[0].token_ids) for output in engine.step()}
    return [ended[str(number)] for number in range(len(PROMPTS))]


def main(scratch: str, *flags: str) -> None:
    engine = make_engine(scratch, *flags)
    with torch.inference_mode():
        print(json.dumps({"undisturbed": tokens(engine, disturbed=False), "void": tokens(engine, disturbed=True)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
