"""Streams of LoRA adapters go on when ranks die, come back, join and leave, each with its own adapter."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from elastic_daemon.settings.settings import BUNDLED_MODEL
from tests import nursery
from tests.adapters import ATTENTION, merge, write_adapter
from tests.chaos.test_drafting import drafts
from tests.e2e.cluster import PROMPTS, Cluster, Stream, run_streams

pytestmark = pytest.mark.chaos

TOKENS = 40
MODELS = ("tiny-moe", "attention", "router", "scaled")
ASKED = [(model, prompt) for prompt in PROMPTS[:5] for model in MODELS]
"""Each prompt goes to all of them at once: a prefix cache that mixed them up would show."""
SCORED = list(range(40, 70))


def assert_right(cluster: Cluster, expected: dict[str, list[list[int]]], **disturbance: Any) -> list[Stream]:
    """Each client gets all that its adapter has to say."""
    bodies = [{"model": model, "request_id": f"{model}-{number}"} for number, (model, _) in enumerate(ASKED)]
    streams = run_streams(cluster, [prompt for _, prompt in ASKED], TOKENS, bodies=bodies, **disturbance)
    assert not [seen.error for seen in streams if seen.error]
    assert [seen.token_ids for seen in streams] == [expected[model][PROMPTS.index(prompt)] for model, prompt in ASKED]
    assert {(seen.usage, seen.finish_reason) for seen in streams} == {(TOKENS, "length")}
    return streams


def assert_scored(cluster, scores):
    """Prompts of all models at once, each of another length, so that steps have several."""

    def ask(model):
        prompts = [SCORED[:length] for length in (2, 5, 17, len(SCORED))]
        body = {"model": model, "prompt": prompts, "max_tokens": 5, "echo": True, "logprobs": 0}
        answer = httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=60)
        assert answer.status_code == 200, answer.text
        for prompt, choice in zip(prompts, answer.json()["choices"], strict=True):
            found = choice["logprobs"]["token_logprobs"][1 : len(prompt)]
            assert found == pytest.approx(scores[model][: len(prompt) - 1], abs=1e-2), model

    with ThreadPoolExecutor(2 * len(MODELS)) as clients:
        list(clients.map(ask, 2 * MODELS))


def write_all(root: Path) -> dict[str, Path]:
    return {
        "attention": write_adapter(root / "attention", 1),
        "router": write_adapter(root / "router", 2, ("q_proj", "gate", "o_proj"), rank=4),
        "scaled": write_adapter(root / "scaled", 3, (*ATTENTION, "lm_head", "model.embed_tokens"), lora_alpha=12),
    }


@pytest.fixture(scope="module")
def adapters(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return write_all(tmp_path_factory.mktemp("adapters"))


@pytest.fixture(scope="module")
def models(adapters, tmp_path_factory):
    """Each adapter as a model of its own."""
    root = tmp_path_factory.mktemp("merged")
    return {"tiny-moe": BUNDLED_MODEL} | {name: merge(path, root / name) for name, path in adapters.items()}


@pytest.fixture(scope="module")
def scores(models):
    """Log-probabilities of the tokens of SCORED, by transformers."""
    import torch
    from transformers import AutoModelForCausalLM

    def score(path):
        tokens = torch.tensor([SCORED])
        with torch.no_grad():
            logits = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)(tokens).logits[0, :-1]
        return logits.log_softmax(-1).gather(1, tokens[0, 1:, None]).flatten().tolist()

    return {name: score(path) for name, path in models.items()}


@pytest.fixture(scope="module")
def expected(models) -> dict[str, list[list[int]]]:
    """Tokens of stock vLLM."""
    prompts = json.dumps(PROMPTS[:5])
    return {
        name: nursery.answer("tests.e2e.stock_tokens", str(path), prompts, str(TOKENS), "8", timeout_s=200)
        for name, path in models.items()
    }


@pytest.fixture(scope="module")
def cluster(adapters: dict[str, Path], models, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Fewer fit into a step than there are: ranks load them again and again. Their files are gone once it serves."""
    modules = [f"{name}={path}" for name, path in adapters.items()]
    flags = ("--data-parallel-size", "3", "--enable-lora", "--max-loras", "2")
    with Cluster(
        tmp_path_factory.mktemp("cluster") / "run", *flags, "--lora-modules", *modules, env={"ELASTIC_RESTORE": "auto"}
    ) as running:
        for path in adapters.values():
            shutil.rmtree(path)
        yield running


def test_streams_of_adapters_go_on(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    listed = httpx.get(f"{cluster.url}/v1/models").json()["data"]
    assert [(one["id"], one["parent"]) for one in listed] == [
        (MODELS[0], None),
        *((one, MODELS[0]) for one in MODELS[1:]),
    ]
    victim = cluster.pid(1)
    streams = assert_right(cluster, expected, during=lambda: cluster.kill(1), at_tokens=len(ASKED) * TOKENS // 3)
    assert len({seen.text for seen in streams[: len(MODELS)]}) > 2, "adapters matter"
    assert cluster.health()["last_shrink"]["requests"]["lost"] == 0
    moved = Counter(event["request"].split("-")[1] for event in cluster.logged("request_readmitted"))
    assert len(moved) > 1, "streams of several models have moved"

    cluster.wait_for(lambda: cluster.health()["status"] == "ok" and cluster.pid(1) != victim, 60)
    assert_right(cluster, expected)
    cluster.verify_experts()


def test_each_prompt_is_scored_with_its_own_adapter(scores, cluster):
    assert_scored(cluster, scores)


@pytest.mark.thorough
def test_ranks_join_and_leave_under_streams_of_adapters(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)

    def scale(ranks: int) -> None:
        with cluster.supervisor() as client:
            answer = client.post("/scale_elastic_ep", json={"new_data_parallel_size": ranks})
            assert answer.status_code == 200, answer.text

    for ranks in (2, 3):
        assert_right(cluster, expected, during=lambda ranks=ranks: scale(ranks), at_tokens=100)
        cluster.wait_for(lambda ranks=ranks: len(cluster.active()) == ranks, 60)
    assert_right(cluster, expected)
    cluster.verify_experts()


def test_another_front_end_knows_them(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)
    (front_end,) = cluster.titled("front end")
    os.kill(front_end, signal.SIGKILL)
    cluster.wait_for(lambda: cluster.titled("front end") not in ([], [front_end]), 30)
    cluster.wait_for(lambda: httpx.get(f"{cluster.url}/readyz").status_code == 200, 60)
    assert_right(cluster, expected)


@pytest.mark.thorough
def test_ranks_of_two_processes(expected: dict[str, list[list[int]]], scores, tmp_path: Path) -> None:
    """The router of an expert layer gets half of the tokens in each process, with adapters of several requests."""
    modules = [f"{name}={path}" for name, path in write_all(tmp_path).items()]
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--enable-lora", "--max-loras", "2")
    core, follower = 0, 1
    with Cluster(tmp_path / "run", *flags, "--lora-modules", *modules, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        assert_scored(cluster, scores)
        for rank, victim in ((1, core), (0, follower)):
            lost = cluster.health()["ranks"][rank]["pids"]
            assert len(lost) == 2

            def kill(pid: int = lost[victim]) -> None:
                os.kill(pid, signal.SIGKILL)

            assert_right(cluster, expected, during=kill, at_tokens=len(ASKED) * TOKENS // 3)
            report = cluster.health()["last_shrink"]
            assert (report["ranks"], report["requests"]["lost"]) == ([rank], 0)
            assert report["requests"]["replayed"] > 0

            cluster.wait_for(lambda: cluster.health()["status"] == "ok", 60)
            assert not set(cluster.health()["ranks"][rank]["pids"]) & set(lost)
            assert_right(cluster, expected)
            cluster.verify_experts()


@pytest.mark.parametrize("method", ["ngram", "eagle3"])
@pytest.mark.thorough
def test_tokens_are_drafted(method, expected: dict[str, list[list[int]]], tmp_path: Path) -> None:
    """Some drafts of the first are accepted. The second shares the embedding with the model."""
    modules = [f"{name}={path}" for name, path in write_all(tmp_path).items()]
    drafting = nursery.answer("tests.contract.drafting_models", method, str(tmp_path / "drafting"), timeout_s=60)
    flags = ("--data-parallel-size", "2", "--enable-lora", "--max-loras", "3", *drafting)
    with Cluster(tmp_path / "run", *flags, "--lora-modules", *modules) as cluster:
        assert_right(cluster, expected, during=lambda: cluster.kill(1), at_tokens=len(ASKED) * 4)
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        told = drafts(cluster)
        assert told["draft"] > told["accepted"] >= (method == "ngram")
