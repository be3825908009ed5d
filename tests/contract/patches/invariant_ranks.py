"""Run ranks with `VLLM_BATCH_INVARIANT=1` before and after a loss: `python -m ... SCRATCH_DIR FAMILY:TP_SIZE...`.

Two ranks with half of the experts each generate for all their prompts at once. Then rank 0 runs alone, with all experts
in different slots, and replays its prompts one at a time from the middle of their output. Prints one JSON line per
argument, with the output of each process.

They use float32, because bfloat16 would hide most differences in summation order over so few tokens.
"""

import os
import sys
from functools import partial

import numpy as np

from elastic_daemon.controller.placement import EMPTY, Placement, SlotLoad, Source
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank.distributed.store_client import connect_store
from tests.contract.models.family_ranks import Fork, checkpoint
from tests.contract.rank.tensor_parallel.tp_ranks import RANKS, Shard, generate, print_results, prompts, store_process

TOKENS, TAKEN_OVER_AT = 14, 6
LONG = 1900
"""The prompt length, which exceeds one attention tile."""
FLAGS = ("--max-model-len", "2048", "--no-enable-prefix-caching")


def asked(rank):
    return [[(5 * rank + j * j) % 50 + 3 for j in range(LONG)], *prompts(rank)]


def shuffled(process, expert_map, shard, shards):
    """Move the rank's experts to other slots and shards, and load this shard's part."""
    moved = np.roll(expert_map, 2, axis=1)
    own = np.split(moved, shards, axis=1)[shard]
    loads = [SlotLoad(0, *place, int(expert), EMPTY, Source.CHECKPOINT) for place, expert in np.ndenumerate(own)]
    process.worker.load_experts(loads, None)
    return moved


def serve(model, scratch, place, rank, shard, shards):
    store = connect_store(place)
    process = Shard(model, scratch, store, rank, shard, shards, FLAGS)
    checks = process.start_checks()
    process.await_others(RANKS * shards)
    whole = process.placement(tuple(range(RANKS)))
    halves = {
        one: np.where(expert_map % RANKS == one, expert_map, EMPTY) for one, expert_map in whole.expert_maps.items()
    }
    process.join(1, whole.ranks, Placement(whole.experts, halves))
    together = generate(process.core, asked(rank), TOKENS)
    process.await_others(2 * RANKS * shards)
    process.leave()
    if rank:
        return {"together": together}
    process.join(
        2, (rank,), Placement(whole.experts, {rank: shuffled(process, whole.expert_maps[rank], shard, shards)})
    )
    alone = []
    for prompt, said in zip(asked(rank), together, strict=True):
        beginning = [token for token, _ in said[:TAKEN_OVER_AT]]
        alone += generate(process.core, [prompt + beginning], len(said) - TAKEN_OVER_AT)
    checks.assert_clean()
    return {"together": together, "alone": alone}


def answers(family, shards, scratch):
    model = str(scratch / family)
    Fork(checkpoint, model, scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_process() as place:
        forks = [
            Fork(
                partial(serve, scratch=scratch, place=place, rank=rank, shard=shard, shards=shards),
                model,
                scratch / f"rank-{rank}-{shard}.log",
            )
            for rank in range(RANKS)
            for shard in range(shards)
        ]
        return {"processes": [fork.answer() for fork in forks]}


if __name__ == "__main__":
    os.environ["VLLM_BATCH_INVARIANT"] = "1"
    print_results(answers, *sys.argv[1:])
