"""Runs requests on a rank with the logits guard, while some of them overflow. Arguments: SCRATCH_DIR [VLLM_FLAG ...].

It prints one JSON object with the `Result` of each request, by scenario and name.
"""

import itertools
import json
import sys
from typing import Any, NamedTuple

import torch
from vllm.lora.request import LoRARequest
from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

FLAGS = (
    *("--enforce-eager", "--max-model-len", "256", "--kv-cache-memory-bytes", str(16 << 20)),
    *("--max-num-batched-tokens", "128", "--max-num-seqs", "8", "--gpu-memory-utilization", "0.05"),
)
TOKENS = 6
OVERFLOWS = 3  # the token whose embedding is NaN
HARMLESS = list(range(OVERFLOWS + 1, 128))
SHORT, LONG = [20, 21, 22] * 3, [30 + index % 7 for index in range(140)]  # repetitive, for n-gram drafts


class Result(NamedTuple):
    tokens: list[int]
    stop_reason: Any
    has_prompt_logprobs: bool


class GuardedRank:
    def __init__(self, scratch: str, *flags: str) -> None:
        arguments, device = ["--model", str(BUNDLED_MODEL), *FLAGS, *flags], current_platform.device_type
        deployment = build_deployment(arguments, 1, 0, device, max_ranks=1, experimental=True)
        adapters = deployment.adapters
        plan = RankPlan(0, (0,), deployment.slots, scratch, adapters=adapters, integrity_checks=True)
        self.core: Any = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False)
        self.worker = get_driver_worker(self.core.model_executor)
        self.lora = LoRARequest(adapters[0].name, 1, adapters[0].digest) if adapters else None
        self.model = self.worker.model_runner.get_model()
        self.results: dict[str, Result] = {}
        self.numbers = itertools.count()
        self.core.scheduler.set_cache_generation(0)
        next(weight for name, weight in self.model.named_parameters() if "embed_tokens" in name)[OVERFLOWS] = torch.nan

    def add(self, name: str, prompt: list[int], **options: Any) -> None:
        params = SamplingParams(**{"temperature": 0, "max_tokens": TOKENS, "allowed_token_ids": HARMLESS} | options)
        if params.structured_outputs is not None:
            params.structured_outputs._backend = "xgrammar"
        req_id = f"{name} {next(self.numbers)}"  # vLLM keeps a recurrent state's position under a finished id
        request = Request(
            req_id, prompt, params, None, lora_request=self.lora, block_hasher=self.core.request_block_hasher
        )
        if request.use_structured_output:
            self.core.structured_output_manager.grammar_init(request)
        self.results[name] = Result([], None, False)
        self.core.scheduler.add_request(request)

    def step(self) -> None:
        outputs, executed = self.core.step_fn()
        self.core.post_step(executed)
        for output in (output for message in (outputs or {}).values() for output in message.outputs):
            tokens, _, had = self.results[name := output.request_id.split()[0]]
            has = had or output.new_prompt_logprobs_tensors is not None
            self.results[name] = Result([*tokens, *output.new_token_ids], output.stop_reason, has)

    def finish(self) -> dict[str, Result]:
        while self.core.scheduler.has_requests() or self.core.batch_queue:
            self.step()
        results, self.results = self.results, {}
        return results

    def add_healthy(self) -> None:
        self.add("short", SHORT, prompt_logprobs=1)
        self.add("long", LONG)

    def run_with_head(self, change: Any) -> dict[str, Result]:
        """Run a request with prompt logprobs, and let `change` modify the logits that the LM head returns."""
        processor = self.model.logits_processor
        hook = processor.register_forward_hook(lambda _module, _args, logits: change(logits), prepend=True)
        self.add("short", SHORT, prompt_logprobs=0)
        try:
            return self.finish()
        finally:
            hook.remove()

    def count_nan_blocks(self) -> int:
        """Look only at recurrent states if there are any: in the attention layers' type, valid ones can read as NaN."""
        layers = self.worker.vllm_config.compilation_config.static_forward_context.values()
        caches = [getattr(layer, "kv_cache", ()) for layer in layers]
        states = [state for cache in caches if isinstance(cache, tuple) for state in cache]
        tensors = states or [cache for cache in caches if isinstance(cache, torch.Tensor)]
        blocks = self.core.scheduler.kv_cache_config.num_blocks
        return int(sum(tensor.isnan().reshape(blocks, -1).any(1) for tensor in tensors).count_nonzero())

    def reuse_all_blocks(self) -> None:
        scheduler = self.core.scheduler
        pool = scheduler.kv_cache_manager.block_pool
        blocks = pool.get_new_blocks(pool.get_num_free_blocks())
        step = scheduler.schedule()
        scheduler.update_from_output(step, self.core.model_executor.execute_model(step))
        pool.free_blocks(blocks)


def overflow(rank: GuardedRank) -> dict[str, Result]:
    rank.add("late", SHORT, allowed_token_ids=[OVERFLOWS], frequency_penalty=0.1)
    rank.add_healthy()
    rank.add("sampled", [*SHORT, OVERFLOWS], temperature=1, top_k=5, top_p=0.9, logprobs=2, prompt_logprobs=1)
    rank.add("grammar", [OVERFLOWS, *SHORT], structured_outputs=StructuredOutputsParams(regex="[0-9]+"))
    rank.add("chunked", [OVERFLOWS, *LONG])
    return rank.finish()


def change_generation(rank: GuardedRank) -> dict[str, Result]:
    """Spoil all of the KV cache while requests run, and while the prefix cache has their prompts."""
    rank.add_healthy()
    while not rank.results["long"].tokens:
        rank.step()
    for cache in rank.worker.model_runner.kv_caches:
        cache.view(torch.uint8).fill_(0xFF)  # NaN in every type
    if rank.core.batch_queue:
        rank.core.batch_queue.clear()
    rank.core.deferred_step = None
    assert rank.core.scheduler.set_cache_generation(1)
    rank.worker.clear_requests()
    return rank.finish()


def set_column(logits: torch.Tensor, value: float, rows: Any = slice(None)) -> None:
    logits[rows, 100] = value


@torch.inference_mode()
def main(scratch: str, *flags: str) -> None:
    rank = GuardedRank(scratch, *flags)
    rank.add_healthy()
    report: dict[str, Any] = {"undisturbed": rank.finish(), "overflow": overflow(rank)}
    report["nan_blocks"] = [rank.count_nan_blocks()]
    rank.reuse_all_blocks()
    report["nan_blocks"].append(rank.count_nan_blocks())
    report["generation"] = change_generation(rank)
    rank.reuse_all_blocks()
    report["nan_blocks"].append(rank.count_nan_blocks())
    report["inf"] = rank.run_with_head(lambda logits: set_column(logits, torch.inf))
    report["-inf"] = rank.run_with_head(lambda logits: set_column(logits, -torch.inf))
    report["prompt"] = rank.run_with_head(lambda logits: set_column(logits, -torch.inf, slice(4, 5)))
    compute_logits = rank.model.compute_logits  # Gemma 4 and Moondream mask tokens like this
    rank.model.compute_logits = lambda states: compute_logits(states).index_fill_(1, torch.tensor([0]), -torch.inf)
    rank.add_healthy()
    report["masked"] = rank.finish()
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
