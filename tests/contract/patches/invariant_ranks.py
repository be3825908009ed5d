"""Ranks with `VLLM_BATCH_INVARIANT=1`, before and after a loss: `python -m ... SCRATCH_DIR FAMILY:PROCESSES...`.

Two ranks have half of the experts each, and answer their prompts at once. Then rank 0 is alone, with all experts in
other slots. It gets its prompts one after the other, each with the first half of its answer, as if it took them over.
Prints a line of JSON for each that was `asked` for, with what each process has said.

They compute in float32: bfloat16 would hide most sums in another order from so few tokens.
"""

import os
import sys
from functools import partial

import numpy as np

from elastic_daemon.placement import EMPTY, Placement, SlotLoad, Source
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.rank.distributed.store_client import connect_store
from tests.contract.models.family_ranks import Fork, checkpoint
from tests.contract.rank.tensor_parallel.tp_ranks import RANKS, Process, generate, prompts, store_apart, tell

TOKENS, TAKEN_OVER_AT = 14, 6
LONG = 1900
"""Tokens of a prompt: more than attention takes in one tile."""
FLAGS = ("--max-model-len", "2048", "--no-enable-prefix-caching")


def asked(rank):
    return [[(5 * rank + j * j) % 50 + 3 for j in range(LONG)], *prompts(rank)]


def shuffled(process, column, shard, shards):
    """The rank's experts in other slots, and so in other processes. This one loads its part of them."""
    moved = np.roll(column, 2, axis=1)
    own = np.split(moved, shards, axis=1)[shard]
    loads = [SlotLoad(0, *place, int(expert), EMPTY, Source.CHECKPOINT) for place, expert in np.ndenumerate(own)]
    process.worker.load_experts(loads, None)
    return moved


def serve(model, scratch, place, rank, shard, shards):
    store = connect_store(place)
    process = Process(model, scratch, store, rank, shard, shards, FLAGS)
    process.worker.prepare_expert_loads()
    process.await_others(RANKS * shards)
    whole = process.placement(tuple(range(RANKS)))
    halves = {one: np.where(column % RANKS == one, column, EMPTY) for one, column in whole.columns.items()}
    process.join(1, whole.ranks, Placement(whole.experts, halves))
    together = generate(process.core, asked(rank), TOKENS)
    process.await_others(2 * RANKS * shards)
    process.leave()
    if rank:
        return {"together": together}
    process.join(2, (rank,), Placement(whole.experts, {rank: shuffled(process, whole.columns[rank], shard, shards)}))
    alone = []
    for prompt, said in zip(asked(rank), together, strict=True):
        beginning = [token for token, _ in said[:TAKEN_OVER_AT]]
        alone += generate(process.core, [prompt + beginning], len(said) - TAKEN_OVER_AT)
    return {"together": together, "alone": alone}


def answers(family, shards, scratch):
    model = str(scratch / family)
    Fork(checkpoint, model, scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_apart() as place:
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
    tell(answers, *sys.argv[1:])
