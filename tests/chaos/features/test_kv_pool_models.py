"""With each kind of model, a lost rank's long requests continue from the KV pool, with unchanged tokens."""

import asyncio
import itertools
import json
import random

import pytest

from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import Cluster
from tests.e2e.metrics import external_cache_hits

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

BLOCK, PROMPT_TOKENS, TOKENS = 32, 400, 160
KILL_AT = 36
"""In chunks per stream, which have up to three tokens with speculative decoding."""
PROMPTS = ["".join(random.Random(seed).choices("abcdefghij ", k=PROMPT_TOKENS)) for seed in range(4)]
FLAGS = ("-dp", "2", "--dtype", "float32", "--max-model-len", "1024", "--block-size", str(BLOCK))

NGRAM = {"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 3}
DRAFT_MODEL = {"method": "draft_model", "model": str(BUNDLED_MODEL), "num_speculative_tokens": 2}


def run_through_a_kill(cluster):
    """Compare with an undisturbed run, and return the moved requests' token counts. The salts keep the runs apart."""

    def streams(salt, on_token=None):
        samplings = [Sampling("greedy", {"cache_salt": salt})] * len(PROMPTS)
        return asyncio.run(run_streams(cluster.url, PROMPTS, TOKENS, on_token, logprobs=1, samplings=samplings))

    reference, seen = streams("reference"), itertools.count()
    disturbed = streams("disturbed", lambda *_: next(seen) == KILL_AT * len(PROMPTS) and cluster.kill(1))
    for stream, expected in zip(disturbed, reference, strict=True):
        assert (stream.error, stream.token_ids) == (None, expected.token_ids)
        assert [max(one.values()) for one in stream.logprobs] == pytest.approx(
            [max(one.values()) for one in expected.logprobs], abs=1e-3
        )
    return cluster.wait_for(lambda: any((tokens := cluster.control("/totals").json()["tokens"]).values()) and tokens)


@pytest.mark.parametrize(
    ("family", "flags"),
    [
        pytest.param(None, (), id="default"),
        pytest.param(None, ("--no-enable-prefix-caching",), id="without_prefix_cache"),
        pytest.param(None, ("-tp", "2"), id="tensor_parallel"),
        pytest.param(None, ("--speculative-config", json.dumps(NGRAM)), id="ngram"),
        pytest.param(None, ("--speculative-config", json.dumps(DRAFT_MODEL)), id="draft_model"),
        pytest.param("deepseek_v3", (), id="mla"),
        pytest.param("cohere2_moe", (), id="sliding_window"),
        pytest.param("llama4", (), id="chunked_attention"),
        pytest.param("mimo_v2", (), id="windows_with_sinks"),
    ],
)
def test_moved_requests_load_their_prompt_and_output(family, flags, checkpoint_cache, socket_dir):
    model = checkpoint_cache.path("tests.contract.models.families", family) if family else BUNDLED_MODEL
    with Cluster(socket_dir / "run", str(model), *FLAGS, *flags) as cluster:
        tokens = run_through_a_kill(cluster)
        moved = len(PROMPTS) // 2
        assert tokens["restored"] > moved * PROMPT_TOKENS
        assert tokens["recomputed"] <= moved * 2 * BLOCK
        assert external_cache_hits(cluster.url) == 0, "vLLM's metrics are those of a server without a connector"


def test_a_model_with_recurrent_layers_starts_without_the_pool(checkpoint_cache, socket_dir):
    model = checkpoint_cache.path("tests.contract.models.families", "granitemoehybrid")
    with Cluster(socket_dir / "run", str(model), *FLAGS[:-2], "--kv-pool-size", "0.05") as cluster:
        assert run_through_a_kill(cluster)["restored"] == 0
        assert "recurrent layers" in cluster.log
