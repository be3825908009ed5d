"""Builds a DeepSeek rank with LoRA, erases its first MoE layer's experts and reloads them. Argument: SCRATCH_DIR.

It prints one JSON object: the number of slots that were `erased`, and of those that are still `wrong`.
"""

import json
import sys
from pathlib import Path

import torch
from vllm.config import set_current_vllm_config
from vllm.v1.engine.core import EngineCore

from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.models import families
from tests.contract.rank.single_rank import FLAGS


def main(scratch_dir: str) -> None:
    model = families.write("deepseek_v3", Path(scratch_dir, "model"))
    deployment = build_deployment(["--model", str(model), *FLAGS, "--enable-lora"], 1, 0, "cpu", max_ranks=2)
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch_dir))
    worker = get_driver_worker(EngineCore(config, LocalExecutor, False).model_executor)
    slots = worker.model_runner.expert_slots
    targets = [SlotAssignment(0, slot, int(expert)) for slot, expert in enumerate(worker.get_expert_map()[0])]
    loaded = slots.hash_slots()[0]

    def count_changed() -> int:
        return sum(now != before for now, before in zip(slots.hash_slots()[0], loaded, strict=True))

    with set_current_vllm_config(config), torch.inference_mode():
        for target in targets:
            for weights in slots.get_slot_weights(0, target.slot).values():
                weights.zero_()
        erased = count_changed()
        slots.load(targets)
    print(json.dumps({"erased": erased, "wrong": count_changed()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
