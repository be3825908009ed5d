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
from elastic_daemon.rank.experts.load_plans import PermutationLoadPlan, ReplayLoadPlan
from elastic_daemon.rank.experts.moe_layers import find_moe_layers
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.experts.verify import LocalExperts, verify_experts, verify_forward_pass
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

PROMPTS = [[(7 * i + j) % 50 + 3 for j in range(40)] for i in range(3)]
TOKENS = 12
DEVICE = current_platform.device_type
GPU_MEMORY_UTILIZATION = 0.05
"""Of a GPU, on which ranks of several models may run at once."""
MAX_MODEL_LEN, MAX_NUM_SEQS = 128, 4
KV_CACHE_BYTES = 32 << 20
CPU_MLA_BACKEND = "CPU_MLA"
"""The latent attention that each processor has, in each dtype. Other models take no notice."""

TokenLogprobs = list[list[list[float]]]
"""For each prompt, the tokens with their log-probabilities."""


def patch_stock_for_cpu() -> None:
    """Without it stock vLLM is nothing to compare with."""
    # Otherwise GLM-4.7-Flash and other models produce wrong output.
    patches.wrap("cpu.rotary", RotaryEmbedding, forward_cpu=rotary_per_head)
    torch.cpu._init_amx()  # or a small model in bfloat16 would end with SIGILL, where the processor has AMX


def generate_stock(model: str, dtype: str, moe_backend: str = "auto") -> dict[str, Any]:
    """`kernel`: that of the experts, as --moe-backend has it."""
    own: dict[str, Any] = {
        "max_model_len": MAX_MODEL_LEN,
        "max_num_seqs": MAX_NUM_SEQS,
        "kv_cache_memory_bytes": KV_CACHE_BYTES,
    }
    if DEVICE != "cpu":
        own["gpu_memory_utilization"] = GPU_MEMORY_UTILIZATION
    else:
        patch_stock_for_cpu()
        own["attention_backend"] = CPU_MLA_BACKEND
    config = EngineArgs(
        model=model, dtype=dtype, moe_backend=moe_backend, enforce_eager=True, **own
    ).create_engine_config()
    core = EngineCore(config, UniProcExecutor, False)
    return {"kernel": _moe_kernel_name(core), "said": _generate(core)}


def generate_after_recovery(
    model: str, dtype: str, moe_backend: str = "auto", *, experimental: bool = False
) -> dict[str, Any]:
    """Of a rank that was made for a group of two, and serves alone after it has lost half of its experts."""
    flags = ["--dtype", dtype, "--kv-cache-memory-bytes", str(KV_CACHE_BYTES), "--moe-backend", moe_backend]
    flags += ["--max-model-len", str(MAX_MODEL_LEN), "--max-num-seqs", str(MAX_NUM_SEQS)]
    if DEVICE != "cpu":
        flags += ["--enforce-eager", "--gpu-memory-utilization", str(GPU_MEMORY_UTILIZATION)]
    else:
        flags += ["--attention-backend", CPU_MLA_BACKEND]
    deployment = build_deployment(["--model", model, *flags], 2, 1, DEVICE, experimental=experimental)
    with tempfile.TemporaryDirectory() as scratch:
        config = build_rank_config(deployment.config, RankPlan(1, (0, 1), deployment.slots, scratch))
        core = EngineCore(config, LocalExecutor, False)
        worker: Any = get_driver_worker(core.model_executor)
        runner, slots = worker.model_runner, worker.model_runner.expert_slots
        layers = [layer.routed_experts for layer in runner._moe_model.moe_layers]
        with worker.groups.warmup_mode(1, 2):
            if DEVICE == "cpu":
                verify_forward_pass(DEVICE, partial(runner._dummy_run, force_attention=True, skip_eplb=True))
            before = slots.hash_slots()
            verify_experts(config, LocalExperts(layers, slots, worker.get_expert_map(), deployment.slots))
            assert slots.hash_slots() == before
        worker.prepare_expert_loads()
        placed = initial(deployment.experts, len(layers), [1], deployment.slots)
        lost = []
        for layer, row in enumerate(placed.columns[1]):
            for slot, expert in enumerate(row):
                content = SlotAssignment(layer, slot, int(expert))
                if expert % 2 or worker.get_expert_map()[layer][slot] != expert:
                    slots.clear(content)
                    lost.append(content)
        with set_current_vllm_config(config):
            plain = worker.direct_loader.load_from_checkpoint(lost)
            slots.load(content for content in lost if content not in plain)
            wrong = slots.find_wrong_slots(placed.columns[1])
        with worker.groups.warmup_mode(0, 1):
            worker.apply_placement(placed)
            ways = Counter(type(worker.direct_loader.plans[content.layer]) for content in plain)
            counts = {"lost": len(lost), "without_loaders": ways[PermutationLoadPlan], "by_calls": ways[ReplayLoadPlan]}
            return {"kernel": _moe_kernel_name(core), **counts, "wrong": len(wrong), "said": _generate(core)}


def _moe_kernel_name(core: EngineCore) -> str:
    """Which code computes the experts of the first layer."""
    worker: Any = core.model_executor.driver_worker.worker
    method = find_moe_layers(worker.get_model())[0].routed_experts.quant_method
    return type(method.moe_kernel.fused_experts if method.moe_kernel is not None else method).__name__


def _generate(core: EngineCore) -> TokenLogprobs:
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
