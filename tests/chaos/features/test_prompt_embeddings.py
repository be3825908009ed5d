"""Requests with prompt embeddings survive a kill and do not affect other requests."""

import re

import httpx
import pytest

from bench.lib.multimodal import embeds_part, encode_tensor
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import PROMPTS, Cluster, assert_same, expected_streams, run_streams
from tests.support.lora_adapters import merge_adapter, write_adapter

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TOKENS = 40


def embeddings_of(cluster, prompt, model=BUNDLED_MODEL):
    """Return the model's embeddings of the prompt's tokens."""
    from safetensors.torch import load_file

    table = load_file(model / "model.safetensors")["model.embed_tokens.weight"].float().numpy()
    return table[httpx.post(f"{cluster.url}/tokenize", json={"prompt": prompt}).json()["tokens"]]


def run_embedded(cluster, **more):
    bodies = [{"prompt_embeds": encode_tensor(embeddings_of(cluster, prompt))} for prompt in PROMPTS]
    streams = run_streams(cluster, [None] * len(PROMPTS), TOKENS, bodies=bodies, **more)
    assert not [one.error for one in streams if one.error]
    return [one.token_ids for one in streams]


@pytest.fixture(scope="module")
def adapter(tmp_path_factory):
    return write_adapter(tmp_path_factory.mktemp("adapter") / "a", 1, ("model.embed_tokens",))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, adapter):
    flags = ("-dp", "2", "--enable-prompt-embeds", "--enable-lora", "--lora-modules", f"adapted={adapter}")
    with Cluster(tmp_path_factory.mktemp("embeds") / "run", *flags, env={"ELASTIC_RESTORE": "auto"}) as running:
        yield running


@pytest.mark.parametrize("value", ["nan", "inf", "-1e+38"])
def test_embeddings_that_would_put_nan_in_the_kv_cache_are_refused(cluster, value):
    values = embeddings_of(cluster, "count " * 12)
    values[3, 5] = float(value)
    for route, prompt in (
        ("completions", {"prompt_embeds": encode_tensor(values)}),
        ("chat/completions", {"messages": [{"role": "user", "content": [embeds_part(encode_tensor(values))]}]}),
    ):
        response = httpx.post(f"{cluster.url}/v1/{route}", json={"max_tokens": 2, **prompt}, timeout=90)
        assert response.status_code == 400
        message = response.json()["error"]["message"]
        assert "prompt_embeds" in message and re.search(rf"(?<![\w-]){re.escape(value)}\b", message)
    assert_same(run_streams(cluster, max_tokens=8), expected_streams(max_tokens=8))


def test_repetition_penalty_does_not_depend_on_earlier_prompts(cluster):
    def after(earlier):
        run_streams(cluster, [earlier * 9] * len(PROMPTS), 8)
        return run_embedded(cluster, repetition_penalty=9)

    assert after("0123456789 ") == after("zzzzzzzzzzz")


def test_embeddings_mix_with_tokens_whose_embedding_layer_has_a_lora_adapter(cluster, adapter, tmp_path):
    merged = merge_adapter(adapter, tmp_path / "merged")
    prompts, bodies, lost = [], [], cluster.events("rank_excluded")
    for prompt in PROMPTS[:4]:
        given = encode_tensor(embeddings_of(cluster, prompt, merged))
        prompts += [None, prompt, prompt]
        bodies += [{"model": "adapted", "prompt_embeds": given}, {"model": "adapted"}, {}]
    tokens = [one.token_ids for one in run_streams(cluster, prompts, 8, bodies=bodies)]
    assert tokens[0::3] == tokens[1::3] != tokens[2::3] == [one.token_ids for one in expected_streams(PROMPTS[:4], 8)]
    assert cluster.events("rank_excluded") == lost


@pytest.mark.newer_vllm
def test_embeddings_give_the_output_of_their_tokens_through_a_kill(cluster):
    tokens = run_embedded(cluster, during=lambda: cluster.kill(0))
    assert tokens == [one.token_ids for one in expected_streams(max_tokens=TOKENS)]
    assert cluster.readmitted()
    cluster.wait_for(lambda: cluster.active() == [0, 1])
