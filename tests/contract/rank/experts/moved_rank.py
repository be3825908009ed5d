"""Moves a rank through every position in groups of several sizes: `python -m ... SCRATCH_DIR SIZE KERNEL [FLAG ...]`.

The rank is built as the last of SIZE ranks. KERNEL is `vllm` for vLLM's choice, or one of the variants in `main`.

Prints one JSON object: the `kernel` class; why the rank was `refused`; the [rank, group size] pairs in which an id gave
a `wrong` output (anything but its slot's expert, or zero for a foreign id); the group sizes for which vLLM chose a
kernel when reloading experts (`loaded_for`); and the `layout` digest.
"""

import json
import sys

import torch
from vllm.config import set_current_vllm_config
from vllm.forward_context import set_forward_context
from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts
from vllm.platforms import current_platform
from vllm.v1.engine.core import EngineCore

from elastic_daemon.checkpoint.size import moe_workspace
from elastic_daemon.controller.placement import initial
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches import cpu
from elastic_daemon.rank.experts import kernel_view
from elastic_daemon.rank.experts.verify import LocalExperts, _is_close, _run_expert, verify_experts
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

MAX_RANKS, MAX_TOKENS = 4, 256
FLAGS = (
    *("--model", str(BUNDLED_MODEL), "--max-model-len", "64", "--max-num-seqs", "4"),
    *("--max-num-batched-tokens", str(MAX_TOKENS), "--kv-cache-memory-bytes", str(16 << 20)),
    *("--gpu-memory-utilization", "0.05"),  # other processes may share the GPU
)
FIXED_RANGE_KERNELS = {
    "fixed-range": lambda slot, slots: slot.where((slot >= 0) & (slot < slots), -1),  # like FlashInfer's kernels
    "greedy": lambda slot, slots: slot % slots,  # treats every expert as local
}


def ignore_expert_map(experts, slot_of):
    """Make a kernel keep the range of ids that it was built for."""
    apply, slots = experts.apply, experts.moe_config.num_local_experts
    fixed_map = slot_of(torch.arange(MAX_RANKS * slots) - experts.moe_config.ep_rank * slots, slots)
    experts.apply = lambda **kwargs: apply(**{**kwargs, "expert_map": fixed_map})


def before_kernel(check):
    """Call `check(kernel, kwargs)` before each kernel call."""
    local_experts = cpu.local_experts

    def checking(original):
        apply = local_experts(original)

        def checked(experts, **kwargs):
            check(experts, kwargs)
            apply(experts, **kwargs)

        return checked

    cpu.local_experts = checking


def limit_ids(limit):
    """Limit the number of ids like vLLM's GPU kernels, but to a smaller number."""
    kernel_view.MAX_KERNEL_EXPERT_IDS = limit

    def check(_, kwargs):
        assert max(kwargs["global_num_experts"], kwargs["topk_ids"].max() + 1) <= limit

    before_kernel(check)


def require_multiple_of(multiple):
    """Require a multiple of some number of ids from the first step on, like FlashInfer's TRTLLM kernel for FP8."""
    kernel_view.TrtLlmFp8ExpertsModular, kernel_view.TRTLLM_FP8_MULTIPLE = CPUUnquantizedExperts, multiple

    def check(_, kwargs):
        assert kwargs["global_num_experts"] % multiple == 0

    before_kernel(check)


def limit_rows(limit):
    """Split steps into smaller chunks, and let no call exceed them from the first step on."""
    moe_workspace.KERNEL_ROWS = limit

    def check(_, kwargs):
        assert len(kwargs["hidden_states"]) <= limit

    before_kernel(check)


def confuse_chunks():
    """Give every chunk the first one's tokens, like a kernel with a scale layout of its own."""
    first = {}

    def confuse(_, kwargs):
        if len(tokens := kwargs["hidden_states"]) == moe_workspace.SCALE_TILE_ROWS:
            kwargs["hidden_states"] = first.setdefault("tokens", tokens.clone())

    before_kernel(confuse)


def trust_ids():
    """Accept only the ids of `ep_size` ranks and tune for that size, like FlashInfer's CUTLASS kernel."""
    kernel_view.FlashInferExperts = CPUUnquantizedExperts
    original_init, tuned_for = CPUUnquantizedExperts.__init__, set()

    def init(experts, moe_config, *args, **kwargs):
        original_init(experts, moe_config, *args, **kwargs)
        experts.ep_size = moe_config.ep_size

    def check(experts, kwargs):
        tuned_for.add(experts.ep_size)
        assert kwargs["topk_ids"].max() < experts.ep_size * len(kwargs["w1"]) and len(tuned_for) == 1

    CPUUnquantizedExperts.__init__ = init
    before_kernel(check)


def choose_by_group():
    """Select another kernel for a single rank, as vLLM does on GPUs by any of these three settings."""
    choose = unquantized_fused_moe_method.select_unquantized_moe_backend

    class SingleRankExperts(CPUUnquantizedExperts):
        pass

    def select(moe_config):
        backend, kernel = choose(moe_config=moe_config)
        return (
            backend,
            kernel if moe_config.dp_size > 1 and moe_config.ep_size > 1 and moe_config.use_ep else SingleRankExperts,
        )

    unquantized_fused_moe_method.select_unquantized_moe_backend = select


def swap_halves():
    """Swap the halves of w13, as FlashInfer's kernels require."""
    process = CPUUnquantizedExperts.process_weights_after_loading

    def swapping(experts, layer):
        layer.w13_weight.data = layer.w13_weight.roll(layer.w13_weight.shape[1] // 2, dims=1)
        process(experts, layer)

    CPUUnquantizedExperts.process_weights_after_loading = swapping


def outputs(worker, local, group_size):
    """Return the output for each physical id. In warm-up mode, all members appear to compute the same."""
    config, layer = worker.vllm_config, local.layers[0]
    with set_current_vllm_config(config), set_forward_context(None, config), torch.inference_mode():
        return [
            _run_expert(local, layer, physical_id - local.first_physical_id) / group_size
            for physical_id in range(group_size * layer.local_num_experts)
        ]


def main(scratch, initial_size, kernel, *flags):
    initial_size, device = int(initial_size), current_platform.device_type
    deployment = build_deployment(
        [*FLAGS, *flags], initial_size, initial_size - 1, device, max_ranks=MAX_RANKS, experimental=True
    )
    plan = RankPlan(initial_size - 1, tuple(range(initial_size)), deployment.slots, scratch)
    if kernel == "bounded":
        limit_ids(deployment.slots + 4)
    if kernel == "rounding":
        require_multiple_of(initial_size * deployment.slots + 1)
    if kernel == "chunked":
        limit_rows(MAX_TOKENS)
    if kernel == "confused":
        confuse_chunks()
    if kernel == "swapping":
        swap_halves()
    if kernel == "trusting":
        trust_ids()
    if kernel == "group-dependent":
        choose_by_group()
    worker = get_driver_worker(
        EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False).model_executor
    )
    if kernel == "chunked":
        with worker.warmup_mode():
            worker.model_runner._dummy_run(MAX_TOKENS, skip_eplb=True)
    if kernel in ("rounding", "trusting"):  # on a GPU, vLLM has already run a step to size the KV cache
        worker.verify_step()
    layers = [layer.routed_experts for layer in worker.model_runner._moe_model.moe_layers]
    experts = layers[0].quant_method.moe_kernel.fused_experts
    if kernel in FIXED_RANGE_KERNELS:
        ignore_expert_map(experts, FIXED_RANGE_KERNELS[kernel])
    if kernel == "scaled":  # like a model that gives each expert a weight unknown to vLLM's layer
        scale = torch.nn.Parameter(torch.ones(layers[0].local_num_experts, 4), requires_grad=False)
        layers[0].register_parameter("own_scale", scale)
    local = LocalExperts(layers, worker.model_runner.expert_slots, worker.get_expert_map(), plan.position * plan.slots)
    report = {"kernel": type(experts).__name__, "refused": None, "wrong": []}
    with worker.warmup_mode():
        try:
            verify_experts(worker.vllm_config, local)
        except ConfigError as error:
            report["refused"] = str(error)
            if kernel == "scaled":
                print(json.dumps(report))
                return
        local_outputs = outputs(worker, local, initial_size)[local.first_physical_id :]
    assert all(output.any() for output in local_outputs)
    choose, chosen_for = type(layers[0])._get_quant_method, set()
    type(layers[0])._get_quant_method = lambda *args: chosen_for.add(args[-1].ep_size) or choose(*args)
    for group_size in (1, 2, MAX_RANKS):  # powers of two keep the sums exact
        if device == "cuda":
            worker._workspace.reserve(group_size)
        for group_rank in range(group_size):
            with worker.groups.warmup_mode(group_rank, group_size):
                worker.apply_placement(initial(deployment.experts, len(layers), range(group_size), plan.slots))
                expected = [output * (member == group_rank) for member in range(group_size) for output in local_outputs]
                if not all(_is_close(*pair) for pair in zip(outputs(worker, local, group_size), expected, strict=True)):
                    report["wrong"].append([group_rank, group_size])
                worker.model_runner._dummy_run(MAX_TOKENS, skip_eplb=True)
        with set_current_vllm_config(worker.vllm_config):
            assert not local.slots.find_wrong_slots(local.expert_map)
            report["layout"] = local.slots.get_layout().digest
    print(json.dumps({**report, "loaded_for": sorted(chosen_for)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
