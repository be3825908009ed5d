"""With KV cache offloading, every token stays correct when ranks die and steps are aborted."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.chaos.integrity.corruption import wait_for_check
from tests.chaos.kv_cache import BLOCK_SIZE, OUTPUT_TOKENS, long_tasks
from tests.e2e.cluster import Cluster, Stream, assert_same, run_streams
from tests.e2e.metrics import external_cache_hits

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CACHE = ("--kv-cache-memory-bytes", str(3 << 20), "--max-model-len", "512", "--block-size", str(BLOCK_SIZE))
"""A rank's KV cache holds its running requests and little more."""


def assert_answers(cluster: Cluster, tasks: Sequence[Stream], **how: object) -> None:
    assert_same(run_streams(cluster, [task.prompt for task in tasks], OUTPUT_TOKENS, in_order=True, **how), tasks)


def wait_until_blocks_are_trusted(cluster: Cluster) -> None:
    """The loss of rank 1 drops what no whole check has followed, and a pass may have begun earlier."""
    for rank in (1, 1, 1, 0, 2):
        wait_for_check(cluster, rank)


@pytest.mark.newer_vllm
def test_rank_dies_while_others_load_offloaded_blocks(socket_dir: Path) -> None:
    tasks = long_tasks(24)
    first, second = tasks[:12], tasks[12:]
    with Cluster(socket_dir / "run", "--data-parallel-size", "3", *CACHE, "--kv-offloading-size", "0.1") as cluster:
        assert_answers(cluster, first)
        assert_answers(cluster, second)
        wait_until_blocks_are_trusted(cluster)
        before = external_cache_hits(cluster.url)
        assert_answers(cluster, first, during=lambda: cluster.kill(1))
        assert external_cache_hits(cluster.url) > before
        before = external_cache_hits(cluster.url)
        assert_answers(cluster, second)
        assert external_cache_hits(cluster.url) > before, "the survivors kept their offloaded blocks"
        assert len(cluster.active()) == 2


@pytest.mark.parametrize(
    ("drafting", "cache"),
    [
        ({"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 3}, 5 << 19),
        ({"method": "draft_model", "model": str(BUNDLED_MODEL), "num_speculative_tokens": 3}, 5 << 20),
    ],
    ids=["ngram", "draft_model"],
)
def test_offloading_with_speculative_decoding(drafting: dict[str, object], cache: int, socket_dir: Path) -> None:
    """A draft model has its own KV blocks, which are offloaded with the others."""
    tasks = long_tasks(18)
    first, second = tasks[:9], tasks[9:]
    speculative = ("--speculative-config", json.dumps(drafting), "--kv-cache-memory-bytes", str(cache))
    options = ("--data-parallel-size", "3", *CACHE, "--kv-offloading-size", "0.1", *speculative)
    with Cluster(socket_dir / "run", *options) as cluster:
        assert_answers(cluster, first)
        assert_answers(cluster, second)
        wait_until_blocks_are_trusted(cluster)
        assert_answers(cluster, first, during=lambda: cluster.kill(1))
        assert_answers(cluster, second)
        assert external_cache_hits(cluster.url) > 0


@pytest.mark.parametrize(("shards", "pool"), [(1, "off"), (2, "off"), (1, "auto"), (2, "auto")])
def test_steps_are_aborted_while_blocks_are_offloaded_and_loaded(shards: int, pool: str, socket_dir: Path) -> None:
    """Links break repeatedly, and no rank dies. Without the pool, vLLM manages the blocks, as it does on GPUs."""
    tasks = long_tasks(24)
    fault = {"ELASTIC_FAULT_LINKS": json.dumps({"rank": 1, "every_s": 0.2, "after_steps": 6})}
    parts = ("--tensor-parallel-size", str(shards), "--kv-cache-memory-bytes", str((3 << 20) // shards))
    options = ("--data-parallel-size", "2", *CACHE, *parts, "--kv-offloading-size", "0.1", "--kv-pool-size", pool)
    with Cluster(socket_dir / "run", *options, env=fault) as cluster:
        for _ in range(2):
            for part in (tasks[:8], tasks[8:16], tasks[16:]):
                assert_answers(cluster, part)
        assert external_cache_hits(cluster.url) > 0
        assert len(cluster.events("recovery_done")) >= 5
        assert not cluster.events("rank_excluded")
