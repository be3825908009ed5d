"""LoRA streams keep their adapter when ranks die, restart, join and leave."""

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

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import PROMPTS, Cluster, Stream, run_streams
from tests.e2e.metrics import draft_token_counts
from tests.e2e.stock_tokens import stock_tokens
from tests.support.lora_adapters import ATTENTION, merge_adapter, write_adapter

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TOKENS = 40
MODELS = ("tiny-moe", "attention", "router", "scaled")
REQUESTS = [(model, prompt) for prompt in PROMPTS[:5] for model in MODELS]
"""Each prompt goes to all adapters at once, which exposes a prefix cache that confuses them."""
SCORED = list(range(40, 70))


def assert_adapter_output(cluster: Cluster, expected: dict[str, list[list[int]]], **disturbance: Any) -> list[Stream]:
    """Assert that each client gets the complete output of its adapter."""
    bodies = [{"model": model, "request_id": f"{model}-{number}"} for number, (model, _) in enumerate(REQUESTS)]
    streams = run_streams(cluster, [prompt for _, prompt in REQUESTS], TOKENS, bodies=bodies, **disturbance)
    assert not [seen.error for seen in streams if seen.error]
    assert [seen.token_ids for seen in streams] == [
        expected[model][PROMPTS.index(prompt)] for model, prompt in REQUESTS
    ]
    assert {(seen.usage, seen.finish_reason) for seen in streams} == {(TOKENS, "length")}
    return streams


def assert_scored(cluster, scores):
    """Score prompts of different lengths with all adapters at once, so that steps mix adapters."""

    def score(model):
        prompts = [SCORED[:length] for length in (2, 5, 17, len(SCORED))]
        body = {"model": model, "prompt": prompts, "max_tokens": 5, "echo": True, "logprobs": 0}
        response = httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=60)
        assert response.status_code == 200, response.text
        for prompt, choice in zip(prompts, response.json()["choices"], strict=True):
            found = choice["logprobs"]["token_logprobs"][1 : len(prompt)]
            assert found == pytest.approx(scores[model][: len(prompt) - 1], abs=1e-2), model

    with ThreadPoolExecutor(2 * len(MODELS)) as clients:
        list(clients.map(score, 2 * MODELS))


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
    """Each adapter merged into the base model."""
    root = tmp_path_factory.mktemp("merged")
    return {"tiny-moe": BUNDLED_MODEL} | {name: merge_adapter(path, root / name) for name, path in adapters.items()}


@pytest.fixture(scope="module")
def scores(models):
    """The logprobs of `SCORED` according to transformers."""
    import torch
    from transformers import AutoModelForCausalLM

    def score(path):
        tokens = torch.tensor([SCORED])
        with torch.no_grad():
            model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32, use_kernels=False)
            logits = model(tokens).logits[0, :-1]
        return logits.log_softmax(-1).gather(1, tokens[0, 1:, None]).flatten().tolist()

    return {name: score(path) for name, path in models.items()}


@pytest.fixture(scope="module")
def expected(models) -> dict[str, list[list[int]]]:
    """The tokens of stock vLLM with the merged models."""
    return {name: stock_tokens(path, PROMPTS[:5], TOKENS, batch=8) for name, path in models.items()}


@pytest.fixture(scope="module")
def cluster(adapters: dict[str, Path], models, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """More adapters than `--max-loras`, so ranks keep swapping them. Their files are deleted after startup."""
    modules = [f"{name}={path}" for name, path in adapters.items()]
    flags = ("--data-parallel-size", "3", "--enable-lora", "--max-loras", "2")
    with Cluster(
        tmp_path_factory.mktemp("cluster") / "run", *flags, "--lora-modules", *modules, env={"ELASTIC_RESTORE": "auto"}
    ) as running:
        for path in adapters.values():
            shutil.rmtree(path)
        yield running


@pytest.mark.newer_vllm(slow=True)
def test_lora_streams_survive_a_kill(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    listed = httpx.get(f"{cluster.url}/v1/models").json()["data"]
    assert [(one["id"], one["parent"]) for one in listed] == [
        (MODELS[0], None),
        *((one, MODELS[0]) for one in MODELS[1:]),
    ]
    victim = cluster.pid(1)
    streams = assert_adapter_output(
        cluster, expected, during=lambda: cluster.kill(1), at_tokens=len(REQUESTS) * TOKENS // 3
    )
    assert len({seen.text for seen in streams[: len(MODELS)]}) > 2, "the adapters change the output"
    assert cluster.health()["last_shrink"]["requests"]["lost"] == 0
    moved = Counter(event["id"].split("-")[1] for event in cluster.readmitted())
    assert len(moved) > 1, "streams of several adapters were replayed"

    cluster.wait_for(lambda: cluster.health()["status"] == "ok" and cluster.pid(1) != victim, 60)
    assert_adapter_output(cluster, expected)
    cluster.verify_experts()


@pytest.mark.newer_vllm
def test_each_prompt_is_scored_with_its_own_adapter(scores, cluster):
    assert_scored(cluster, scores)


def test_lora_streams_survive_scaling(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    cluster.wait_until_ok()

    def scale(ranks: int) -> None:
        with cluster.control_client() as client:
            response = client.post("/scale_elastic_ep", json={"new_data_parallel_size": ranks})
            assert response.status_code == 200, response.text

    for ranks in (2, 3):
        assert_adapter_output(cluster, expected, during=lambda ranks=ranks: scale(ranks), at_tokens=100)
        cluster.wait_for(lambda ranks=ranks: len(cluster.active()) == ranks, 60)
    assert_adapter_output(cluster, expected)
    cluster.verify_experts()


def test_restarted_front_end_serves_the_adapters(expected: dict[str, list[list[int]]], cluster: Cluster) -> None:
    cluster.wait_until_ok()
    (front_end,) = cluster.find_processes("front end")
    os.kill(front_end, signal.SIGKILL)
    cluster.wait_for(lambda: cluster.find_processes("front end") not in ([], [front_end]), 30)
    cluster.wait_for(lambda: httpx.get(f"{cluster.url}/readyz").status_code == 200, 60)
    assert_adapter_output(cluster, expected)


def test_lora_with_tensor_parallelism(expected: dict[str, list[list[int]]], scores, tmp_path: Path) -> None:
    """In each TP rank, the MoE router sees half of the tokens, which belong to several adapters."""
    modules = [f"{name}={path}" for name, path in write_all(tmp_path).items()]
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--enable-lora", "--max-loras", "2")
    core, tp_worker = 0, 1
    with Cluster(tmp_path / "run", *flags, "--lora-modules", *modules, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        assert_scored(cluster, scores)
        for rank, victim in ((1, core), (0, tp_worker)):
            lost = cluster.health()["ranks"][rank]["pids"]
            assert len(lost) == 2

            def kill(pid: int = lost[victim]) -> None:
                os.kill(pid, signal.SIGKILL)

            assert_adapter_output(cluster, expected, during=kill, at_tokens=len(REQUESTS) * TOKENS // 3)
            report = cluster.health()["last_shrink"]
            assert (report["ranks"], report["requests"]["lost"]) == ([rank], 0)
            assert report["requests"]["replayed"] > 0

            cluster.wait_until_ok()
            assert not set(cluster.health()["ranks"][rank]["pids"]) & set(lost)
            assert_adapter_output(cluster, expected)
            cluster.verify_experts()


@pytest.mark.parametrize("method", ["ngram", "eagle3"])
def test_lora_with_speculative_decoding(method, expected, checkpoint_cache, tmp_path: Path) -> None:
    """Some ngram draft tokens are accepted. EAGLE-3 shares its embedding with the model."""
    modules = [f"{name}={path}" for name, path in write_all(tmp_path).items()]
    speculative = checkpoint_cache.speculative_flags(method)
    flags = ("--data-parallel-size", "2", "--enable-lora", "--max-loras", "3", *speculative)
    with Cluster(tmp_path / "run", *flags, "--lora-modules", *modules) as cluster:
        assert_adapter_output(cluster, expected, during=lambda: cluster.kill(1), at_tokens=len(REQUESTS) * 4)
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        counts = draft_token_counts(cluster.url)
        assert counts["draft"] > counts["accepted"] >= (method == "ngram")
