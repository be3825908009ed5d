"""Disaggregated prefill between stock vLLM and the daemon, in both roles, while either side loses processes."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.lib.ports import find_free_ports
from tests.chaos.kv_cache import BLOCK_SIZE, OUTPUT_TOKENS, PROMPT_TOKENS, long_tasks, nixl_flags
from tests.e2e.cluster import Cluster, assert_same
from tests.e2e.disaggregated import LOOPBACK, StockServer, require_nixl, stream_prefilled
from tests.e2e.metrics import external_cache_hits

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

BLOCKS = ("--block-size", str(BLOCK_SIZE), "--max-model-len", "512")

SMALL_CACHE = str(5 << 20)
"""The prefill server's KV cache is small, so it soon reuses blocks that have been read."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StockServer]:
    require_nixl()
    log = tmp_path_factory.mktemp("prefill") / "log"
    with StockServer(log, *nixl_flags("kv_producer"), *BLOCKS, "--kv-cache-memory-bytes", SMALL_CACHE) as server:
        yield server


def test_steps_are_aborted_while_remote_blocks_are_read(server: StockServer, socket_dir: Path) -> None:
    """Links break repeatedly, and no rank dies."""
    tasks, batch_size = long_tasks(120), 24
    fault = {"ELASTIC_FAULT_LINKS": json.dumps({"rank": 1, "every_s": 0.2, "after_steps": 6})}
    options = ("--data-parallel-size", "2", *BLOCKS, *nixl_flags("kv_consumer"))
    with Cluster(socket_dir / "run", *options, env={**LOOPBACK, **fault}) as cluster:
        # A fast machine needs more batches. They differ, because cached blocks are not read again.
        while len(cluster.events("recovery_done")) < 5:
            assert tasks, "the links do not break"
            batch, tasks = tasks[:batch_size], tasks[batch_size:]
            prompts = [task.prompt for task in batch]
            assert_same(stream_prefilled(server.url, cluster.url, prompts, OUTPUT_TOKENS), batch)
        assert external_cache_hits(cluster.url) > 0
        assert not cluster.events("rank_excluded")


@pytest.mark.newer_vllm
def test_decode_survives_the_death_of_a_rank_and_of_the_prefill_server(server: StockServer, socket_dir: Path) -> None:
    tasks = long_tasks(30)
    many, few = tasks[:24], tasks[24:]
    with Cluster(
        socket_dir / "run", "--data-parallel-size", "3", *BLOCKS, *nixl_flags("kv_consumer"), env=LOOPBACK
    ) as cluster:
        prompts = [task.prompt for task in many]
        assert_same(
            stream_prefilled(server.url, cluster.url, prompts, OUTPUT_TOKENS, lambda: cluster.kill(1), 60), many
        )
        assert cluster.health()["last_shrink"]["requests"]["lost"] == 0
        assert external_cache_hits(cluster.url) > 0
        (refused,) = stream_prefilled(server.url, cluster.url, prompts[:1], 1, min_tokens=2)
        assert refused.error is not None
        assert refused.error.startswith("400")
        cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)
        prompts = [task.prompt for task in few]
        assert_same(stream_prefilled(server.url, cluster.url, prompts, OUTPUT_TOKENS, before=server.kill), few)
        assert cluster.active() == [0, 2]


def test_decode_server_recomputes_the_blocks_of_a_dead_prefill_rank(server: StockServer, socket_dir: Path) -> None:
    tasks = long_tasks(24)
    first, second = tasks[:12], tasks[12:]
    server.kill()  # it would keep one of the two cores busy
    options = ("--data-parallel-size", "2", *BLOCKS, *nixl_flags("kv_producer"))
    ports = {**LOOPBACK, "VLLM_NIXL_SIDE_CHANNEL_PORT": str(find_free_ports(2))}
    decoding = nixl_flags("kv_consumer", kv_load_failure_policy="recompute")
    with (
        Cluster(socket_dir / "run", *options, env=ports) as cluster,
        StockServer(socket_dir / "decoding", *decoding, *BLOCKS) as other,
    ):
        prompts = [task.prompt for task in first]
        assert_same(
            stream_prefilled(cluster.url, other.url, prompts, OUTPUT_TOKENS, before=lambda: cluster.kill(1)), first
        )
        before = external_cache_hits(other.url)
        assert before > 0
        prompts = [task.prompt for task in second]
        assert_same(stream_prefilled(cluster.url, other.url, prompts, OUTPUT_TOKENS), second)
        assert external_cache_hits(other.url) - before > 11 * PROMPT_TOKENS
        cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)
