"""Time one MoE layer on a full step of a large group, with its kernel called once and in chunks.

One rank runs alone with the shapes of the whole group, so the times have no communication. Other flags are vLLM's.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence

import torch
from vllm.config import set_current_vllm_config
from vllm.forward_context import set_forward_context
from vllm.platforms import current_platform
from vllm.v1.engine.core import EngineCore

from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.worker.base import ElasticWorker, get_driver_worker
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

PASSES = 10


def compare(worker: ElasticWorker, ranks: int) -> None:
    layer = worker.model_runner._moe_model.moe_layers[0].routed_experts
    kernel, device = KernelIdMapper.for_layer(layer).kernel, worker.model_runner.device
    tokens, num_ids = worker.vllm_config.scheduler_config.max_num_batched_tokens, ExpertIdRange.from_layer(layer)
    hidden = torch.randn(tokens, layer.moe_config.hidden_dim, device=device).to(layer.moe_config.in_dtype)
    weights, ids = torch.rand(tokens, num_ids.num_physical, device=device).topk(layer.top_k)
    print(f"{type(layer.quant_method.moe_kernel.fused_experts).__name__}, {ranks} x {tokens} tokens")
    first = None
    for rows in (kernel.max_rows, 2 * kernel.max_rows, ranks * tokens):  # the workspace only grows
        kernel.max_rows, times = rows, []
        for _ in range(PASSES):
            started = time.perf_counter()
            output = layer.forward_modular(hidden.clone(), weights, ids.int())
            output[0, 0].item()  # waits for the device
            times.append(time.perf_counter() - started)
        first = output if first is None else first
        peak = f"{torch.cuda.max_memory_allocated() / 2**30:.2f} GiB allocated at most, " if output.is_cuda else ""
        difference = (output - first).abs().max() / first.abs().max()
        print(f"{rows} rows: {min(times) * 1000:.2f} ms, {peak}largest relative difference {difference:.1g}")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.chunks", description=__doc__, allow_abbrev=False)
    parser.add_argument("--ranks", type=int, default=8, help="default: %(default)s")
    args, flags = parser.parse_known_args(argv)
    small_cache = ("--enforce-eager", "--max-model-len", "1024", "--kv-cache-memory-bytes", str(64 << 20))
    deployment = build_deployment([*small_cache, *flags], args.ranks, 1, current_platform.device_type)
    with tempfile.TemporaryDirectory() as scratch:
        config = build_rank_config(deployment.config, RankPlan(0, tuple(range(args.ranks)), deployment.slots, scratch))
        worker = get_driver_worker(EngineCore(config, LocalExecutor, False).model_executor)
        with worker.warmup_mode(), set_current_vllm_config(config), set_forward_context(None, config):
            with torch.inference_mode():
                compare(worker, args.ranks)
    return 0


if __name__ == "__main__":
    sys.exit(main())
