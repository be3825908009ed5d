"""Through a kill, each model family matches a single plain process, for all step shapes.

Prompts range from one token to several blocks, share a prefix, and arrive together or alone.
"""

import asyncio
import itertools
import os
import random

import pytest

from elastic_daemon.cli.drill.load import run_streams
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TEXT = "".join(random.Random(0).choices("abcdefghij ", k=400))
PROMPTS = [TEXT[:length] for length in (1, 129, 400, 300, 17)]
TOKENS = 10
FLAGS = ("--dtype", "float32", "--max-model-len", "512")


def families():
    """By default, one family with recurrent layers, whose state the prefix cache stores at block boundaries."""
    if "ALL_FAMILIES" not in os.environ:
        return ["granitemoehybrid"]
    from tests.contract.models.families import FAMILIES  # it imports torch

    return [name for name, family in FAMILIES.items() if not family.refused and family.dtype == "float32"]


def assert_same(streams, reference):
    for stream, expected in zip(streams, reference, strict=True):
        assert (stream.error, stream.token_ids) == (None, expected.token_ids)
        assert [max(one.values()) for one in stream.logprobs] == pytest.approx(
            [max(one.values()) for one in expected.logprobs], abs=1e-4
        )


@pytest.mark.parametrize("family", families())
def test_tensor_parallel_ranks_match_a_single_process(family, checkpoint_cache, tmp_path):
    model = str(checkpoint_cache.path("tests.contract.models.families", family))

    def streams(cluster, prompts, on_token=None):
        return asyncio.run(run_streams(cluster.url, prompts, TOKENS, on_token, logprobs=1))

    with Cluster(tmp_path / "plain", model, *FLAGS, "-dp", "1", "--no-enable-prefix-caching") as cluster:
        reference = streams(cluster, PROMPTS)
    with Cluster(tmp_path / "run", model, *FLAGS, "-dp", "2", "-tp", "2") as cluster:
        seen = itertools.count()
        assert_same(streams(cluster, PROMPTS, lambda *_: next(seen) == TOKENS and cluster.kill(1)), reference)
        assert cluster.active() == [0]
        assert_same([streams(cluster, [prompt])[0] for prompt in PROMPTS], reference)
