"""Repairs without loaders, of model families: `python -m ... DIRECTORY FAMILY...`, a line of JSON for each.

Kernels of a CPU transpose weights. Here rows are shuffled instead, as for those of a GPU, so that no answer counts.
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
