"""Builds a rank and a front end, then lists their patched methods: `python -m ... SCRATCH_DIR [FLAG...]`.

Prints a JSON object that maps each shadowed method to the ids of the patches that the registry knows for it.
"""

import asyncio
import inspect
import json
import sys

from vllm.v1.engine.core import EngineCore

from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.openai_app import make_app, make_llm
from elastic_daemon.patches.registry import check_targets, patches_on
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan


def shadowed_methods(instance):
    """Return the instance attributes that hide a method of the class, with their patch ids."""
    names = (name for name in vars(instance) if inspect.isroutine(inspect.getattr_static(type(instance), name, None)))
    return {name: list(patches_on(instance, name)) for name in names}


async def main(scratch_dir, *flags):
    deployment = build_deployment(
        ["--model", str(BUNDLED_MODEL), "--max-model-len", "64", *flags], 1, 0, "cpu", max_ranks=2
    )
    core = EngineCore(
        build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch_dir)), LocalExecutor, False
    )
    worker = get_driver_worker(core.model_executor)
    worker.warm_up_group_sizes()
    llm = make_llm(deployment, ElasticClient(deployment.config, "inproc://input", "inproc://output", 0.0))
    runner, scheduler = worker.model_runner, core.scheduler
    objects = {
        "scheduler": scheduler,
        "kv_cache_manager": scheduler.kv_cache_manager,
        "structured_output_manager": scheduler.structured_output_manager,
        "worker": worker,
        "runner": runner,
        "sampler": runner.sampler,
        "model": runner.get_model(),
        "kernel": runner._moe_model.moe_layers[0].routed_experts.quant_method.moe_kernel.impl,
        "llm": llm,
        "client": llm.engine_core,
        "input_processor": llm.input_processor,
        "output_processor": llm.output_processor,
        "app": await make_app(deployment, llm),
    }
    check_targets("cpu")
    found = {f"{owner}.{name}": ids for owner, it in objects.items() for name, ids in shadowed_methods(it).items()}
    print(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
