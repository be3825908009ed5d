"""What a model says in stock vLLM, and in a rank that has lost experts and loaded them again.

Each for a process of its own: vLLM sets up the device and its groups once.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from vllm import SamplingParams
from vllm.config import set_current_vllm_config
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.layers.rotary_embedding.base import RotaryEmbedding
from vllm.platforms import current_platform
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from elastic_daemon import patches
from elastic_daemon.patches.cpu import rotary_per_head
from elastic_daemon.placement import initial
from elastic_daemon.rank.experts.expert_slots import SlotContent
from elastic_daemon.rank.experts.loader_calls import LoaderCalls
from elastic_daemon.rank.experts.moe_layers import expert_layers
from elastic_daemon.rank.experts.proof import Held, prove, prove_step
from elastic_daemon.rank.experts.recipes import Recipe
from elastic_daemon.rank.worker import executor_worker
from elastic_daemon.vllm_compat.configure import configure
from elastic_daemon.vllm_compat.rank_config import for_rank
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

PROMPTS = [[(7 * i + j) % 50 + 3 for j in range(40)] for i in range(3)]
TOKENS = 12
DEVICE = current_platform.device_type
SHARE = 0.05
"""Of a GPU, on which ranks of several models may run at once."""
LENGTH, SEQUENCES = 128, 4
MEMORY = 32 << 20
LATENT = "CPU_MLA"
"""The latent attention that each processor has, in each dtype. Other models take no notice."""

Said = list[list[list[float]]]
"""For each prompt, the tokens with their log-probabilities."""


def mend_stock_on_cpu() -> None:
    """Without it stock vLLM is nothing to compare with."""
    # Otherwise GLM-4.7-Flash and other models produce wrong output.
    patches.wrap("cpu.rotary", RotaryEmbedding, forward_cpu=rotary_per_head)
    torch.cpu._init_amx()  # or a small model in bfloat16 would end with SIGILL, where the processor has AMX


def stock(model: str, dtype: str, kernel: str = "auto") -> dict[str, Any]:
    """`kernel`: that of the experts, as --moe-backend has it."""
    own: dict[str, Any] = {"max_model_len": LENGTH, "max_num_seqs": SEQUENCES, "kv_cache_memory_bytes": MEMORY}
    if DEVICE != "cpu":
        own["gpu_memory_utilization"] = SHARE
    else:
        mend_stock_on_cpu()
        own["attention_backend"] = LATENT
    config = EngineArgs(model=model, dtype=dtype, moe_backend=kernel, enforce_eager=True, **own).create_engine_config()
    core = EngineCore(config, UniProcExecutor, False)
    return {"kernel": _kernel(core), "said": _generate(core)}


def recovered(model: str, dtype: str, kernel: str = "auto", *, experimental: bool = False) -> dict[str, Any]:
    """Of a rank that was made for a group of two, and serves alone after it has lost half of its experts."""
    flags = ["--dtype", dtype, "--kv-cache-memory-bytes", str(MEMORY), "--moe-backend", kernel]
    flags += ["--max-model-len", str(LENGTH), "--max-num-seqs", str(SEQUENCES)]
    if DEVICE != "cpu":
        flags += ["--enforce-eager", "--gpu-memory-utilization", str(SHARE)]
    else:
        flags += ["--attention-backend", LATENT]
    deployment = configure(["--model", model, *flags], 2, 1, DEVICE, experimental=experimental)
    with tempfile.TemporaryDirectory() as scratch:
        config = for_rank(deployment.config, RankPlan(1, (0, 1), deployment.slots, scratch))
        core = EngineCore(config, LocalExecutor, False)
        worker: Any = executor_worker(core.model_executor)
        runner, slots = worker.model_runner, worker.model_runner.expert_slots
        layers = [layer.routed_experts for layer in runner._moe_model.moe_layers]
        with worker.groups.rehearsal(1, 2):
            if DEVICE == "cpu":
                prove_step(DEVICE, partial(runner._dummy_run, force_attention=True, skip_eplb=True))
            before = slots.digests()
            prove(config, Held(layers, slots, worker.column(), deployment.slots))
            assert slots.digests() == before
        worker.prepare_loads()
        placed = initial(deployment.experts, len(layers), [1], deployment.slots)
        lost = []
        for layer, row in enumerate(placed.columns[1]):
            for slot, expert in enumerate(row):
                content = SlotContent(layer, slot, int(expert))
                if expert % 2 or worker.column()[layer][slot] != expert:
                    slots.clear(content)
                    lost.append(content)
        with set_current_vllm_config(config):
            plain = worker.direct.from_checkpoint(lost)
            slots.load(content for content in lost if content not in plain)
            wrong = slots.wrong_slots(placed.columns[1])
        with worker.groups.rehearsal(0, 1):
            worker.adopt_group(placed)
            ways = Counter(type(worker.direct.ways[content.layer]) for content in plain)
            counts = {"lost": len(lost), "without_loaders": ways[Recipe], "by_calls": ways[LoaderCalls]}
            return {"kernel": _kernel(core), **counts, "wrong": len(wrong), "said": _generate(core)}


def _kernel(core: EngineCore) -> str:
    """Which code computes the experts of the first layer."""
    worker: Any = core.model_executor.driver_worker.worker
    method = expert_layers(worker.get_model())[0].routed_experts.quant_method
    return type(method.moe_kernel.fused_experts if method.moe_kernel is not None else method).__name__


def _generate(core: EngineCore) -> Said:
    said: dict[str, list[list[float]]] = {}
    sampling = SamplingParams(temperature=0, max_tokens=TOKENS, ignore_eos=True, logprobs=1)
    for number, prompt in enumerate(PROMPTS):
        said[str(number)] = []
        request = EngineCoreRequest(str(number), prompt, None, sampling, None, 0.0, None, None, None)
        core.add_request(*core.preprocess_add_request(request))
    while core.scheduler.has_requests() or core.batch_queue:
        for outputs in (core.step_fn()[0] or {}).values():
            for request_id, tokens in tokens_with_logprobs(outputs):
                said[request_id] += tokens
    return list(said.values())


def tokens_with_logprobs(step: EngineCoreOutputs) -> Iterator[tuple[str, list[list[float]]]]:
    """Of each request of a step. All have asked for logprobs."""
    together = getattr(step, "packed_logprobs", None)  # since vLLM 0.36
    for place, output in enumerate(step.outputs):
        own = output.new_logprobs if together is None else together.slice_request(place)
        chosen = own.logprobs[:, 0].tolist()
        yield output.request_id, [list(pair) for pair in zip(output.new_token_ids, chosen, strict=True)]
