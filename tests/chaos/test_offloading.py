"""Blocks of the KV cache in host memory, while ranks die and steps are cut: each token stays right."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path

import httpx
import pytest

from elastic_daemon.cli.drill.load import prompts_for
from elastic_daemon.settings.settings import BUNDLED_MODEL
from tests.e2e.cluster import Cluster, Stream, _tokenizer, assert_same, run_streams
from training.data import solve

pytestmark = pytest.mark.chaos

BLOCK = 32
"""The smallest of vLLM's on CPU."""

READ, WRITTEN = 5 * BLOCK + 3, 40
"""Tokens of a prompt, and of its answer."""

CACHE = ("--kv-cache-memory-bytes", str(3 << 20), "--max-model-len", "512", "--block-size", str(BLOCK))
"""Of a rank: it holds the requests that run, and little of those before."""


def long_tasks(count: int) -> list[Stream]:
    """Tasks that are half done, with the rest as the answer. Both are known."""
    tasks = []
    for task in prompts_for(2 * count):
        if not task.startswith("count"):
            continue
        tokens = _tokenizer().encode(f"{task}{' ' if not task.endswith(' ') else ''}{solve(task)}").ids
        answer = tokens[READ : READ + WRITTEN]
        prompt = _tokenizer().decode(tokens[:READ])
        assert len(answer) == WRITTEN
        assert _tokenizer().encode(prompt).ids == tokens[:READ]
        tasks.append(Stream(prompt, answer, _tokenizer().decode(answer), WRITTEN, "length"))
    return tasks[:count]


def loaded_tokens(url: str) -> float:
    """Tokens of prompts that came from host memory, or from another server."""
    text = httpx.get(f"{url}/metrics").text
    return sum(map(float, re.findall(r"^vllm:external_prefix_cache_hits_total\{.*\} (\S+)$", text, re.MULTILINE)))


def assert_answers(cluster: Cluster, tasks: Sequence[Stream], **how: object) -> None:
    assert_same(run_streams(cluster, [task.prompt for task in tasks], WRITTEN, in_order=True, **how), tasks)


def test_a_rank_dies_while_others_read_what_they_have_offloaded(socket_dir: Path) -> None:
    tasks = long_tasks(24)
    first, second = tasks[:12], tasks[12:]
    with Cluster(socket_dir / "run", "--data-parallel-size", "3", *CACHE, "--kv-offloading-size", "0.1") as cluster:
        assert_answers(cluster, first)
        assert_answers(cluster, second)
        before = loaded_tokens(cluster.url)
        assert_answers(cluster, first, during=lambda: cluster.kill(1))
        assert loaded_tokens(cluster.url) > before
        before = loaded_tokens(cluster.url)
        assert_answers(cluster, second)
        assert loaded_tokens(cluster.url) > before, "who is left has its blocks still"
        assert len(cluster.active()) == 2


@pytest.mark.parametrize(
    ("drafting", "cache"),
    [
        ({"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 3}, 5 << 19),
        ({"method": "draft_model", "model": str(BUNDLED_MODEL), "num_speculative_tokens": 3}, 5 << 20),
    ],
    ids=["ngram", "draft_model"],
)
@pytest.mark.thorough
def test_tokens_that_are_drafted_stay_right(drafting: dict[str, object], cache: int, socket_dir: Path) -> None:
    """A model that drafts has blocks of its own, which come and go with the others."""
    tasks = long_tasks(18)
    first, second = tasks[:9], tasks[9:]
    speculative = ("--speculative-config", json.dumps(drafting), "--kv-cache-memory-bytes", str(cache))
    options = ("--data-parallel-size", "3", *CACHE, "--kv-offloading-size", "0.1", *speculative)
    with Cluster(socket_dir / "run", *options) as cluster:
        assert_answers(cluster, first)
        assert_answers(cluster, second)
        assert_answers(cluster, first, during=lambda: cluster.kill(1))
        assert_answers(cluster, second)
        assert loaded_tokens(cluster.url) > 0


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.thorough)])
def test_steps_are_cut_while_blocks_come_and_go(shards: int, socket_dir: Path) -> None:
    """Connections break again and again, and no rank dies."""
    tasks = long_tasks(24)
    fault = {"ELASTIC_FAULT_LINKS": json.dumps({"rank": 1, "every_s": 0.2, "after_steps": 6})}
    parts = ("--tensor-parallel-size", str(shards), "--kv-cache-memory-bytes", str((3 << 20) // shards))
    options = ("--data-parallel-size", "2", *CACHE, *parts, "--kv-offloading-size", "0.1")
    with Cluster(socket_dir / "run", *options, env=fault) as cluster:
        for _ in range(2):
            for part in (tasks[:8], tasks[8:16], tasks[16:]):
                assert_answers(cluster, part)
        assert loaded_tokens(cluster.url) > 0
        assert len(cluster.events("recovery_done")) >= 5
        assert not cluster.events("rank_excluded")
