"""Long prompts whose KV blocks move between ranks, and a run that a fault disturbs."""

import secrets
from collections.abc import Callable, Sequence

import httpx

from bench.lib.metrics import parse_samples
from scripts.training.data import solve
from tests.e2e.cluster import PROMPTS, Cluster, assert_same, bundled_tokenizer, run_streams

PROMPT_TOKENS, OUTPUT_TOKENS = 900, 60


def long_prompt(index: int) -> str:
    tokenizer = bundled_tokenizer()
    solved = "\n".join(f"{task} {solve(task)}" for task in PROMPTS[index:])
    tokens = tokenizer.encode(solved).ids[:PROMPT_TOKENS]
    assert len(tokens) == PROMPT_TOKENS
    return tokenizer.decode(tokens)


def moved_tokens(cluster: Cluster) -> dict[str, float]:
    samples = parse_samples(httpx.get(f"{cluster.url}/metrics").text, "elastic_moved_tokens_total")
    return {sample.labels["how"]: sample.value for sample in samples}


def disturb(
    cluster: Cluster,
    fault: Callable[[], object],
    ranks: Sequence[int] = (1,),
    moves: int = 1,
    tokens: int = OUTPUT_TOKENS,
) -> dict[str, float]:
    """Run a long request on each of `ranks` through `fault`, check its output, and return the moved tokens.

    Each run has its own salt, so that it finds no blocks of another.
    """
    prompts, bodies = [long_prompt(index) for index in range(len(ranks))], [{"rank": rank} for rank in ranks]
    undisturbed = run_streams(cluster, prompts, tokens, bodies=bodies, cache_salt=secrets.token_hex())
    before = moved_tokens(cluster)
    at_tokens = 8 * len(ranks)
    disturbed = run_streams(cluster, prompts, tokens, fault, at_tokens, bodies, cache_salt=secrets.token_hex())
    assert_same(disturbed, undisturbed)
    cluster.wait_for(lambda: sum(moved_tokens(cluster).values()) >= sum(before.values()) + moves * PROMPT_TOKENS, 10)
    return {how: count - before[how] for how, count in moved_tokens(cluster).items()}
