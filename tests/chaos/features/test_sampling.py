"""Streams with sampling state survive a kill: seeds, penalties, grammars and prompt logprobs."""

import asyncio
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import httpx
import pytest

from elastic_daemon.cli.drill.load import make_prompts, make_sampling_prompts
from elastic_daemon.cli.drill.sampling import GREEDY, PENALISED, Sampling, constrained_sampling, seeded_sampling
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has
from tests.e2e.cluster import Cluster, Stream, Trigger, assert_same, run_streams, stream

pytestmark = pytest.mark.chaos

TOKENS = 60
MAX_STEP_TOKENS = 64
"""Small enough that prompts and replays are prefilled in chunks."""

SCHEMA: dict[str, Any] = {
    "type": "object",
    "properties": {"a": {"type": "array", "items": {"type": "integer", "maximum": 99}, "minItems": 50}},
    "required": ["a"],
    "additionalProperties": False,
}
UNSURE = make_sampling_prompts([seeded_sampling(0)])[0]
LONG = f"{UNSURE} " + "1 2 3 4 5 6 7 8 9 " * 8


def kinds(number: int) -> list[tuple[Sampling, str]]:
    """Return one stream of each kind, with its prompt."""
    sure, sampled = make_prompts(number + 1)[-1], seeded_sampling(number, top_p=0.9)
    structured = constrained_sampling(TOKENS)
    return [
        (GREEDY, sure),
        (sampled, UNSURE),
        (Sampling("long", sampled.fields), LONG),
        (PENALISED, sure),
        (structured, sure),
        (Sampling("schema", {"structured_outputs": {"json": SCHEMA}}), sure),
        (Sampling("all", {**sampled.fields, **PENALISED.fields, **structured.fields}), UNSURE),
    ]


RANKS = 2 if has(V0_36) else 4  # with 0.36, only one test runs, and its kernels are interpreted
STREAMS = [one for number in range(RANKS) for one in kinds(number)]
"""The numbers of kinds and of ranks are coprime, so round-robin gives each rank one stream of each kind."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Each test kills one rank."""
    arguments = ("--data-parallel-size", str(RANKS), "--max-num-batched-tokens", str(MAX_STEP_TOKENS))
    arguments += ("--max-num-seqs", "16")
    with Cluster(tmp_path_factory.mktemp("cluster") / "run", *arguments) as running:
        yield running


def run(cluster: Cluster, **disturbance: Any) -> list[Stream]:
    bodies = [
        {**sampling.fields, "request_id": f"{sampling.kind}-{n}", "rank": n % RANKS}
        for n, (sampling, _) in enumerate(STREAMS)
    ]
    return run_streams(cluster, [prompt for _, prompt in STREAMS], TOKENS, bodies=bodies, in_order=True, **disturbance)


@pytest.mark.newer_vllm
def test_every_kind_of_sampling_resumes_identically(cluster: Cluster) -> None:
    reference = run(cluster)
    by_kind: dict[str, set[str]] = {}
    for (sampling, _), seen in zip(STREAMS, reference, strict=True):
        assert seen.error is None and len(seen.token_ids) == TOKENS
        by_kind.setdefault(sampling.kind, set()).add(seen.text)
    assert {kind for kind, texts in by_kind.items() if len(texts) == RANKS} >= {"seeded", "long", "all"}, "seeds matter"
    disturbed = run(cluster, during=lambda: cluster.kill(1), at_tokens=len(STREAMS) * TOKENS // 2)
    assert_same(disturbed, reference)
    report = cluster.health()["last_shrink"]["requests"]
    assert report["lost"] == 0 and report["kept"] > 0
    moved = Counter(event["id"].split("-")[1] for event in cluster.readmitted() if event["tokens"] > 0)
    assert len(moved) == len(kinds(0)), f"a stream of each kind was replayed: {moved}"
    cluster.verify_experts()


SCORES: list[dict[str, Any]] = [
    {"echo": True, "logprobs": 1},
    {"prompt_logprobs": 2},
    {"prompt_logprobs": 0, "echo": True, "logprobs": 1},
]


BATCH = 4 * len(SCORES)


def score(cluster: Cluster, during: Callable[[threading.Event], None] | None = None) -> list[Any]:
    """Return the responses to two batches of prompt logprob requests, and to one stream per rank.

    `during` is called while the first batch runs. The second batch is sent once it sets its event.
    """
    more = threading.Event()
    if during is None:
        more.set()

    async def request(client: httpx.AsyncClient, number: int, after: asyncio.Future[Any]) -> Any:
        await after
        body = {"model": "tiny-moe", "prompt": f"{number} {LONG * 3}", "max_tokens": 40, "temperature": 0}
        response = await client.post("/v1/completions", json={**body, **SCORES[number % len(SCORES)]})
        assert response.status_code == 200, response.text
        return response.json()["choices"]

    async def run() -> list[Any]:
        # The streams go first, so that each rank has one that has produced tokens when a rank dies.
        all_begun = threading.Barrier(RANKS, during and partial(during, more), timeout=90)
        triggers = {Trigger(all_begun.wait, at_tokens=TOKENS // 4): asyncio.Event() for _ in range(RANKS)}
        early = asyncio.gather(*(opened.wait() for opened in triggers.values()))
        late = asyncio.create_task(asyncio.to_thread(more.wait))
        async with httpx.AsyncClient(base_url=cluster.url, timeout=90) as client:
            first = [stream(client, LONG, TOKENS, it, opened=triggers[it], echo=True, logprobs=1) for it in triggers]
            requests = [request(client, number, late if number >= BATCH else early) for number in range(2 * BATCH)]
            results = await asyncio.gather(*first, *requests)
        await asyncio.gather(*(trigger.done() for trigger in triggers))
        return [one.outcome if isinstance(one, Stream) else one for one in results]

    return asyncio.run(run())


def test_prompt_logprobs_are_returned_exactly_once(cluster: Cluster) -> None:
    reference = score(cluster)
    victim = cluster.active()[-1]

    def kill(more: threading.Event) -> None:
        """Pause the rank until it has a request that it has not started, then kill it."""
        (before,) = [row for row in cluster.health()["ranks"] if row["rank"] == victim]
        os.kill(before["pids"][0], signal.SIGSTOP)
        more.set()
        assert cluster.wait_for(
            lambda: any(
                row["rank"] == victim and row["in_flight"] > before["in_flight"] for row in cluster.health()["ranks"]
            )
        )
        os.kill(before["pids"][0], signal.SIGKILL)

    disturbed = score(cluster, during=kill)
    assert disturbed == approximately(reference)
    report = cluster.health()["last_shrink"]["requests"]
    assert report["lost"] == 0 and report["replayed"] > 0 and report["restarted"] > 0, report
    assert victim not in cluster.active() and len(cluster.events("rank_excluded")) == RANKS - len(cluster.active())


def approximately(value: Any) -> Any:
    """Allow for rounding in floats, which depends on the other requests in a step."""
    if isinstance(value, float):
        return pytest.approx(value, abs=1e-4)
    if isinstance(value, dict):
        return {key: approximately(one) for key, one in value.items()}
    return type(value)(map(approximately, value)) if isinstance(value, list | tuple) else value
