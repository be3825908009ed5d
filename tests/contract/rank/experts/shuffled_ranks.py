"""Repairs model families with load plans: `python -m ... DIRECTORY FAMILY...`. Prints one JSON line per family.

CPU kernels transpose their weights. Here they shuffle rows instead, like GPU kernels, so generated text is meaningless.
"""

import json
import sys
from pathlib import Path

from vllm.model_executor.layers.fused_moe.experts import cpu_moe

from tests.contract.models.family_ranks import Fork, checkpoint, prepare, recovered


def main(directory, *families):
    prepare()
    cpu_moe.cpu_prepack_moe_weight = lambda weights, _: weights.roll(3, 1)
    for family in families:
        model, log = str(Path(directory, family)), Path(directory, f"{family}.log")
        Fork(checkpoint, model, log).answer()
        print(json.dumps({"family": family, **Fork(recovered, model, log).answer(), "said": None}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
