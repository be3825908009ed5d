"""Generates tokens with stock vLLM, and with a rank that has lost and reloaded experts.

Each call needs its own process, because vLLM initializes the device and its process groups only once.
"""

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
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest, FinishReason
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.kv_cache_interface import AttentionSpec

from bench.gpu.formats.integrity import IntegrityChecks
from elastic_daemon import patches
from elastic_daemon.controller.placement import initial
from elastic_daemon.patches.cpu import rotary_per_head
from elastic_daemon.rank.experts.load_plans import PermutationLoadPlan, ReplayLoadPlan
from elastic_daemon.rank.experts.moe_layers import find_moe_layers
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.experts.verify import LocalExperts, verify_experts, verify_forward_pass
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

PROMPTS = [[(7 * i + j) % 50 + 3 for j in range(40)] for i in range(3)]
TOKENS = 12
DEVICE = current_platform.device_type
GPU_MEMORY_UTILIZATION = 0.05
"""Small, because ranks of several models may share a GPU."""
MAX_MODEL_LEN, MAX_NUM_SEQS = 128, 4
KV_CACHE_BYTES = 32 << 20
CPU_MLA_BACKEND = "CPU_MLA"
"""The MLA backend that works on every CPU and in every dtype. Models without MLA ignore it."""

TokenLogprobs = list[list[list[float]]]
"""For each prompt, its (token, logprob) pairs."""


def patch_stock_for_cpu() -> None:
    """Work around the CPU bugs that would make stock vLLM useless as a reference."""
    # Otherwise GLM-4.7-Flash and other models produce wrong output.
    patches.wrap("cpu.rotary", RotaryEmbedding, forward_cpu=rotary_per_head)
    torch.cpu._init_amx()  # otherwise a small bfloat16 model dies with SIGILL on CPUs with AMX


def generate_stock(model: str, dtype: str, moe_backend: str = "auto") -> dict[str, Any]:
    """Return the name of stock vLLM's expert kernel, and its TokenLogprobs under the key "said"."""
    kwargs: dict[str, Any] = {
        "max_model_len": MAX_MODEL_LEN,
        "max_num_seqs": MAX_NUM_SEQS,
        "kv_cache_memory_bytes": KV_CACHE_BYTES,
    }
    if DEVICE != "cpu":
        kwargs["gpu_memory_utilization"] = GPU_MEMORY_UTILIZATION
    else:
        patch_stock_for_cpu()
        kwargs["attention_backend"] = CPU_MLA_BACKEND
    engine_args = EngineArgs(model=model, dtype=dtype, moe_backend=moe_backend, enforce_eager=True, **kwargs)
    core = EngineCore(engine_args.create_engine_config(), UniProcExecutor, False)
    specs = core.model_executor.get_kv_cache_specs()[0].values()
    per_token = sum(spec.real_page_size_bytes / spec.block_size for spec in specs if isinstance(spec, AttentionSpec))
    return {"kernel": _moe_kernel_name(core), "said": _generate(core), "kv_bytes_per_token": per_token}


def generate_after_recovery(
    model: str, dtype: str, moe_backend: str = "auto", *, experimental: bool = False
) -> dict[str, Any]:
    """Like `generate_stock`, for a rank of a group of two that reloads half of its experts and then serves alone.

    Its integrity checks must stay clean. `audited` says whether the audit includes an expert.
    """
    flags = ["--dtype", dtype, "--kv-cache-memory-bytes", str(KV_CACHE_BYTES), "--moe-backend", moe_backend]
    flags += ["--max-model-len", str(MAX_MODEL_LEN), "--max-num-seqs", str(MAX_NUM_SEQS)]
    if DEVICE != "cpu":
        flags += ["--enforce-eager", "--gpu-memory-utilization", str(GPU_MEMORY_UTILIZATION)]
    else:
        flags += ["--attention-backend", CPU_MLA_BACKEND]
    deployment = build_deployment(["--model", model, *flags], 2, 1, DEVICE, experimental=experimental)
    with tempfile.TemporaryDirectory() as scratch:
        plan = RankPlan(1, (0, 1), deployment.slots, scratch, integrity_checks=True)
        config = build_rank_config(deployment.config, plan)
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
        checks = IntegrityChecks(worker)
        placement = initial(deployment.experts, len(layers), [1], deployment.slots)
        lost = []
        for layer, row in enumerate(placement.expert_maps[1]):
            for slot, expert in enumerate(row):
                if expert % 2 or worker.get_expert_map()[layer][slot] != expert:
                    lost.append(SlotAssignment(layer, slot, int(expert)))
                    slots.clear(lost[-1])
        with set_current_vllm_config(config):
            direct = worker.direct_loader.load_from_checkpoint(lost)
            slots.load(assignment for assignment in lost if assignment not in direct)
            wrong = slots.find_wrong_slots(placement.expert_maps[1])
        with worker.groups.warmup_mode(0, 1):
            worker.apply_placement(placement)
            plans = Counter(type(worker.direct_loader.plans[assignment.layer]) for assignment in direct)
            counts = {
                "lost": len(lost),
                "without_loaders": plans[PermutationLoadPlan],
                "by_calls": plans[ReplayLoadPlan],
            }
            said = _generate(core)
        checks.assert_clean()
        checks.assert_finds_flipped_bits()
        audited = checks.audit.has_expert
        return {"kernel": _moe_kernel_name(core), **counts, "wrong": len(wrong), "audited": audited, "said": said}


def _moe_kernel_name(core: EngineCore) -> str:
    """Return the name of the class that computes the experts of the first MoE layer."""
    worker: Any = core.model_executor.driver_worker.worker
    method = find_moe_layers(worker.get_model())[0].routed_experts.quant_method
    return type(method.moe_kernel.fused_experts if method.moe_kernel is not None else method).__name__


def _generate(core: EngineCore) -> TokenLogprobs:
    generated: TokenLogprobs = [[] for _ in PROMPTS]
    sampling = SamplingParams(temperature=0, max_tokens=TOKENS, ignore_eos=True, logprobs=1)
    for index, prompt in enumerate(PROMPTS):
        request = EngineCoreRequest(str(index), prompt, None, sampling, None, 0.0, None, None, None)
        core.add_request(*core.preprocess_add_request(request))
    while core.scheduler.has_requests() or core.batch_queue:
        for outputs in (core.step_fn()[0] or {}).values():
            for request_id, tokens in tokens_with_logprobs(outputs):
                generated[int(request_id)] += tokens
    return generated


def tokens_with_logprobs(step: EngineCoreOutputs) -> Iterator[tuple[str, list[list[float]]]]:
    """Yield each request id of a step with its new (token, logprob) pairs. All requests must have logprobs enabled."""
    packed = getattr(step, "packed_logprobs", None)  # since vLLM 0.36
    for index, output in enumerate(step.outputs):
        assert output.finish_reason != FinishReason.ERROR, output.stop_reason
        logprobs = output.new_logprobs if packed is None else packed.slice_request(index)
        sampled = logprobs.logprobs[:, 0].tolist()
        yield output.request_id, [list(pair) for pair in zip(output.new_token_ids, sampled, strict=True)]
