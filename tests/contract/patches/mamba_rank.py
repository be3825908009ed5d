"""Builds a CPU rank with Mamba-2 layers, and sends one prompt of several blocks twice. Argument: SCRATCH_DIR.

It prints the tokens of both answers as one JSON object.
"""

import json
import sys
from pathlib import Path

from vllm.v1.engine.core import EngineCore

from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.models import families
from tests.contract.rank.tensor_parallel.tp_ranks import generate

TOKENS = 4
FLAGS = ("--max-model-len", "512", "--max-num-seqs", "2", "--enable-prefix-caching", "--mamba-cache-mode", "align")


def main(scratch_dir: str) -> None:
    model = families.write("granitemoehybrid", Path(scratch_dir, "model"))
    deployment = build_deployment(["--model", str(model), *FLAGS], 1, 0, "cpu", max_ranks=1)
    config = build_rank_config(deployment.config, RankPlan(0, (0,), deployment.slots, scratch_dir))
    core = EngineCore(config, LocalExecutor, False)
    prompt = [5 + position % 17 for position in range(2 * config.cache_config.block_size + 9)]
    answers = {name: generate(core, [prompt], TOKENS)[0] for name in ("computed", "cached")}
    print(json.dumps({name: [token for token, *_ in answer] for name, answer in answers.items()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
