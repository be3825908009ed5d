"""Splitting large steps into chunks changes no token, also through a kill."""

import pytest

from tests.chaos.long_prompts import long_prompt
from tests.e2e.cluster import Cluster, assert_same, run_streams

pytestmark = pytest.mark.chaos

SMALL_CHUNKS = "from elastic_daemon.checkpoint.size import moe_workspace\nmoe_workspace.KERNEL_ROWS = 128\n"
TOKENS = 24


@pytest.mark.parametrize("invariant", ["1", pytest.param("0", marks=pytest.mark.slow)])
def test_chunked_steps_give_the_tokens_of_whole_steps(tmp_path, invariant):
    """A rank with a prompt fills a chunk by itself, so its peers' tokens need a second one."""
    (tmp_path / "sitecustomize.py").write_text(SMALL_CHUNKS)
    prompts, bodies = [long_prompt(rank) for rank in range(3)], [{"rank": rank} for rank in range(3)]
    env, flags = {"VLLM_BATCH_INVARIANT": invariant}, ("--max-num-batched-tokens", "128", "--kv-pool-size", "off")
    with Cluster(tmp_path / "whole", "-dp", "1", *flags, env=env) as cluster:
        expected = run_streams(cluster, prompts, TOKENS)
    with Cluster(tmp_path / "run", "-dp", "3", *flags, env=env | {"PYTHONPATH": str(tmp_path)}, warm=False) as cluster:
        assert_same(run_streams(cluster, prompts, TOKENS, lambda: cluster.kill(1), 12, bodies), expected)
        assert cluster.last_shrink()["ranks"] == [1]
        assert not cluster.logged("tokens_may_differ")
