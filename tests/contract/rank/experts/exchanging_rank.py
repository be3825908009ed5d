"""Prints the layouts of ranks that hold every expert: `python -m ... DIRECTORY`.

The output is one JSON object with the digest and description of each of `RANKS`. Block FP8 uses fake kernels.
"""

import json
import os
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path

from vllm.model_executor.layers.fused_moe.experts.triton_moe import TritonExperts
from vllm.v1.engine.core import EngineCore

from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config import accept_or_refuse
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.models.family_ranks import Fork, prepare
from tests.contract.rank.experts.kernels import fake_kernels
from tests.contract.rank.experts.kernels.format_ranks import checkpoint
from tests.contract.rank.experts.moved_rank import swap_halves


def layout(model, *flags, members=(0, 1)):
    accept_or_refuse._untested_quantization = lambda *_: ""
    flags = ["--model", model, "--dtype", "bfloat16", "--max-model-len", "64", *flags]
    deployment = accept_or_refuse.build_deployment(flags, 2, 1, "cpu")
    assert deployment.slots == deployment.experts
    config = build_rank_config(deployment.config, RankPlan(0, members, deployment.slots, sys.argv[1]))
    result = get_driver_worker(EngineCore(config, LocalExecutor, False).model_executor).get_layout()
    return result and asdict(result)


def quantizing(model, **plan):
    return layout(model, "--moe-backend", "triton", **plan)


def deferring(model):
    """Quantize tokens after the dispatch, like FlashInfer's CUTLASS kernel."""
    TritonExperts.expects_unquantized_inputs = True
    return quantizing(model)


def plain(_):
    return layout(str(BUNDLED_MODEL))


def swapping(model):
    swap_halves()
    return plain(model)


def exact(model):
    os.environ["VLLM_BATCH_INVARIANT"] = "1"
    return plain(model)


RANKS = {
    "alone": partial(quantizing, members=(0,)),
    **{body.__name__: body for body in (quantizing, deferring, plain, swapping, exact)},
}


def main(directory):
    prepare()
    fake_kernels.install()
    model = str(Path(directory, "fp8-blocks"))
    Fork(checkpoint, model, Path(directory, "checkpoint.log")).answer()
    print(
        json.dumps({name: Fork(body, model, Path(directory, f"{name}.log")).answer() for name, body in RANKS.items()})
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
