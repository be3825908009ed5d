"""A rank takes each place of groups of all sizes: `python -m ... SCRATCH_DIR MEMBERS KERNEL [FLAG ...]`.

It is made as the last of MEMBERS. KERNEL is `vllm` for the one that vLLM chooses, one of `STAND_INS`, `scaled`,
`swapping`, `rounding`, `trusting`, `choosy`, or `bounded`: it tells fewer experts apart than two ranks have slots.

Prints one JSON object: the `kernel`, why the rank was `refused`, and the places, as [position, members], in which an id
gave anything but what the expert in its slot computes, or zero for that of another rank (`wrong`). `loaded_for`: the
sizes of groups for which vLLM chose a kernel when experts were loaded again. `layout`: its digest.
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

from elastic_daemon.errors import ConfigError
from elastic_daemon.patches import cpu
from elastic_daemon.placement import initial
from elastic_daemon.rank.experts import kernel_view
from elastic_daemon.rank.experts.verify import LocalExperts, _is_close, _run_expert, verify_experts
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

MOST_RANKS, MOST_TOKENS = 4, 256
FLAGS = (
    *("--model", str(BUNDLED_MODEL), "--max-model-len", "64", "--max-num-seqs", "4"),
    *("--max-num-batched-tokens", str(MOST_TOKENS), "--kv-cache-memory-bytes", str(16 << 20)),
    *("--gpu-memory-utilization", "0.05"),  # others may use the GPU
)
STAND_INS = {
    "noting": lambda slot, slots: slot.where((slot >= 0) & (slot < slots), -1),  # as FlashInfer's kernels do
    "greedy": lambda slot, slots: slot % slots,  # takes each expert for one of its own
}


def pass_over_map(experts, slot_of):
    """Have a kernel go by the place that it was made for."""
    apply, slots = experts.apply, experts.moe_config.num_local_experts
    own_map = slot_of(torch.arange(MOST_RANKS * slots) - experts.moe_config.ep_rank * slots, slots)
    experts.apply = lambda **given: apply(**{**given, "expert_map": own_map})


def before_kernel(check):
    """Call `check` with the kernel and its arguments whenever experts are computed."""
    local_experts = cpu.local_experts

    def checking(original):
        apply = local_experts(original)

        def checked(experts, **given):
            check(experts, given)
            apply(experts, **given)

        return checked

    cpu.local_experts = checking


def bound(most):
    """As vLLM's kernels on a GPU, with a smaller number."""
    kernel_view.MAX_KERNEL_EXPERT_IDS = most

    def check(_, given):
        assert max(given["global_num_experts"], given["topk_ids"].max() + 1) <= most

    before_kernel(check)


def want_multiples(of):
    """As FlashInfer's TRTLLM kernel for FP8, with another number, and from the first step on."""
    kernel_view.TrtLlmFp8ExpertsModular, kernel_view.TRTLLM_FP8_MULTIPLE = CPUUnquantizedExperts, of

    def check(_, given):
        assert given["global_num_experts"] % of == 0

    before_kernel(check)


def trust_ids():
    """As FlashInfer's CUTLASS kernel: it knows the ids of as many ranks as it is told of, and is tuned for these."""
    kernel_view.FlashInferExperts = CPUUnquantizedExperts
    make, tuned_for = CPUUnquantizedExperts.__init__, set()

    def made(experts, moe_config, *rest, **options):
        make(experts, moe_config, *rest, **options)
        experts.ep_size = moe_config.ep_size

    def check(experts, given):
        tuned_for.add(experts.ep_size)
        assert given["topk_ids"].max() < experts.ep_size * len(given["w1"]) and len(tuned_for) == 1

    CPUUnquantizedExperts.__init__ = made
    before_kernel(check)


def choose_by_group():
    """As vLLM on a GPU, which has another kernel for a rank alone by any of these three."""
    choose = unquantized_fused_moe_method.select_unquantized_moe_backend

    class ForOne(CPUUnquantizedExperts):
        pass

    def chosen(moe_config):
        backend, kernel = choose(moe_config=moe_config)
        return backend, kernel if moe_config.dp_size > 1 and moe_config.ep_size > 1 and moe_config.use_ep else ForOne

    unquantized_fused_moe_method.select_unquantized_moe_backend = chosen


def swap_halves():
    """Of the first matrix, as FlashInfer's kernels want it."""
    process = CPUUnquantizedExperts.process_weights_after_loading

    def swapping(experts, layer):
        layer.w13_weight.data = layer.w13_weight.roll(layer.w13_weight.shape[1] // 2, dims=1)
        process(experts, layer)

    CPUUnquantizedExperts.process_weights_after_loading = swapping


def outputs(worker, held, members):
    """Of each physical id. In a rehearsal all members seem to compute the same."""
    config, layer = worker.vllm_config, held.layers[0]
    with set_current_vllm_config(config), set_forward_context(None, config), torch.inference_mode():
        return [
            _run_expert(held, layer, one - held.first_physical_id) / members
            for one in range(members * layer.local_num_experts)
        ]


def main(scratch, made_for, kernel, *flags):
    made_for, device = int(made_for), current_platform.device_type
    deployment = build_deployment(
        [*FLAGS, *flags], made_for, made_for - 1, device, max_ranks=MOST_RANKS, experimental=True
    )
    plan = RankPlan(made_for - 1, tuple(range(made_for)), deployment.slots, scratch)
    if kernel == "bounded":
        bound(deployment.slots + 4)
    if kernel == "rounding":
        want_multiples(made_for * deployment.slots + 1)
    if kernel == "swapping":
        swap_halves()
    if kernel == "trusting":
        trust_ids()
    if kernel == "choosy":
        choose_by_group()
    worker = get_driver_worker(
        EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False).model_executor
    )
    if kernel in ("rounding", "trusting"):  # on a GPU vLLM has run a step by now, to size its cache
        worker.verify_step()
    layers = [layer.routed_experts for layer in worker.model_runner._moe_model.moe_layers]
    experts = layers[0].quant_method.moe_kernel.fused_experts
    if kernel in STAND_INS:
        pass_over_map(experts, STAND_INS[kernel])
    if kernel == "scaled":  # as code of a model that gives each expert a weight which vLLM's layer does not know
        scale = torch.nn.Parameter(torch.ones(layers[0].local_num_experts, 4), requires_grad=False)
        layers[0].register_parameter("own_scale", scale)
    held = LocalExperts(layers, worker.model_runner.expert_slots, worker.get_expert_map(), plan.position * plan.slots)
    found = {"kernel": type(experts).__name__, "refused": None, "wrong": []}
    with worker.warmup_mode():
        try:
            verify_experts(worker.vllm_config, held)
        except ConfigError as error:
            found["refused"] = str(error)
            if kernel == "scaled":
                print(json.dumps(found))
                return
        own = outputs(worker, held, made_for)[held.first_physical_id :]
    assert all(output.any() for output in own)
    choose, chosen_for = type(layers[0])._get_quant_method, set()
    type(layers[0])._get_quant_method = lambda *given: chosen_for.add(given[-1].ep_size) or choose(*given)
    for members in (1, 2, MOST_RANKS):  # sums over as many are exact
        if device == "cuda":
            worker._workspace.reserve(members)
        for position in range(members):
            with worker.groups.warmup_mode(position, members):
                worker.apply_placement(initial(deployment.experts, len(layers), range(members), plan.slots))
                expected = [output * (member == position) for member in range(members) for output in own]
                if not all(map(_is_close, outputs(worker, held, members), expected)):
                    found["wrong"].append([position, members])
                worker.model_runner._dummy_run(MOST_TOKENS, skip_eplb=True)
        with set_current_vllm_config(worker.vllm_config):
            assert not held.slots.find_wrong_slots(held.expert_map)
            found["layout"] = held.slots.get_layout().digest
    print(json.dumps({**found, "loaded_for": sorted(chosen_for)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
