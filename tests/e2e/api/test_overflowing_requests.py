"""A model with intact weights, in which one token makes the logits NaN. Only requests with that token may fail."""

import contextlib
import json
import math
import os
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path
from typing import Any

import httpx
import pytest

from bench.lib.metrics import parse_samples
from elastic_daemon.frontend.requests.non_finite import OVERFLOW_REASON
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.wire.corruption_fault import Corruption, fault_environment, inject
from tests.e2e.cluster import (
    BUNDLED_COPY_FLAGS,
    PROMPTS,
    Cluster,
    Stream,
    assert_correct_output,
    assert_same,
    bundled_tokenizer,
    run_streams,
    under_load,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

OVERFLOWING = "~"
PROMPT = f"{PROMPTS[0]} {OVERFLOWING * 200} ="
"""Long enough to fill a KV block with NaN."""
SMALL_CACHE = ("--max-model-len", "512", "--num-gpu-blocks-override", "24")
"""Other requests soon get the blocks of the failed ones."""
MESSAGES = [{"role": "user", "content": PROMPT}]
BODIES: dict[str, dict[str, Any]] = {
    "/v1/completions": {"prompt": [PROMPTS[0], PROMPT], "max_tokens": 8},
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 8, "n": 3},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 8},
    "/v1/responses": {"input": PROMPT, "max_output_tokens": 16},
}


def write_overflowing_model(path: Path) -> Path:
    """Copy the bundled model with one infinite embedding, as the cast of a large value to float16 produces."""
    from safetensors.torch import load_file, save_file  # slow, so not while tests are collected

    shutil.copytree(BUNDLED_MODEL, path)
    tensors = load_file(path / "model.safetensors")
    tensors["model.embed_tokens.weight"][bundled_tokenizer().token_to_id(OVERFLOWING)] = math.inf
    save_file(tensors, path / "model.safetensors", metadata={"format": "pt"})
    return path


@pytest.fixture(scope="module", params=[1, 2], ids="{} API servers".format)
def daemon(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    root = tmp_path_factory.mktemp("nan")
    model = str(write_overflowing_model(root / "model"))
    flags = ("--data-parallel-size", "2", "--api-server-count", str(request.param), "--restore", "auto", *SMALL_CACHE)
    with Cluster(root / "run", model, *BUNDLED_COPY_FLAGS, *flags, env=fault_environment(root)) as running:
        yield running


@pytest.fixture
def cluster(daemon: Cluster) -> Cluster:
    return daemon.reset()


def post(cluster: Cluster, path: str, **body: Any) -> httpx.Response:
    return httpx.post(cluster.url + path, json={"model": "tiny-moe", **body}, timeout=90, verify=False)


def count_outcome(cluster: Cluster, outcome: str) -> float:
    samples = parse_samples(cluster.control("/metrics").text, "elastic_non_finite_logits_total")
    return sum(sample.value for sample in samples if sample.labels["outcome"] == outcome)


def assert_overflowed(stream: Stream) -> None:
    assert stream.error is not None and OVERFLOW_REASON in stream.error, stream


@contextlib.contextmanager
def flooded(cluster: Cluster, clients: int = 8) -> Iterator[None]:
    """Keep sending overflowing requests within this context, and assert on exit that all of them failed."""
    stop = threading.Event()

    def flood() -> list[Stream]:
        streams = run_streams(cluster, [PROMPT] * clients)
        while not stop.is_set():
            streams += run_streams(cluster, [PROMPT] * clients)
        return streams

    with ThreadPoolExecutor(1) as thread:
        flooding = thread.submit(flood)
        try:
            cluster.wait_for(lambda: cluster.logged("request_suspended"))
            yield
        finally:
            stop.set()
        for stream in flooding.result():
            assert_overflowed(stream)
            assert not stream.token_ids


def test_flood_disturbs_no_other_request(cluster: Cluster) -> None:
    before, failed = cluster.health(), count_outcome(cluster, "failed")
    with under_load(cluster), flooded(cluster):
        assert_correct_output(cluster)
    assert_correct_output(cluster)  # in the freed blocks, and with a prefix of the failed requests
    cluster.wait_for(lambda: count_outcome(cluster, "failed") >= failed + 8 and cluster.events("non_finite_logits"))
    after = cluster.health()
    assert (after["status"], after["epoch"], cluster.active()) == ("ok", before["epoch"], [0, 1])
    assert not cluster.events("requests_lost") and not cluster.events("corruption_detected")


def test_every_api_reports_the_overflow(cluster: Cluster) -> None:
    calls = [(path, body | {"stream": stream}) for path, body in BODIES.items() for stream in (False, True)]
    calls.append(("/v1/chat/completions/batch", {"messages": [MESSAGES], "max_tokens": 8}))
    with ThreadPoolExecutor(len(calls)) as threads:
        responses = list(threads.map(lambda call: post(cluster, call[0], **call[1]), calls))
    for (path, body), response in zip(calls, responses, strict=True):
        if body.get("stream"):
            lines = [line.removeprefix("data: ") for line in response.text.splitlines() if line.startswith("data: {")]
            error = json.loads(lines[-1])["error"]
        else:
            assert response.status_code == HTTPStatus.UNPROCESSABLE_ENTITY, (path, response.text)
            error = response.json()["error"]
        assert OVERFLOW_REASON in error["message"], (path, error)


def test_stream_ends_at_a_generated_token_that_overflows(cluster: Cluster) -> None:
    token = bundled_tokenizer().token_to_id(OVERFLOWING)
    (stream,) = run_streams(cluster, PROMPTS[:1], allowed_token_ids=[token], rank=1)
    assert_overflowed(stream)
    assert stream.token_ids == [token]
    assert [record["rank"] for record in cluster.logged("request_suspended")] == [1, 0]


def test_corruption_during_a_flood_fails_no_other_request(cluster: Cluster) -> None:
    bodies = [{"temperature": 1.5, "seed": index} if index % 2 else {} for index in range(len(PROMPTS))]
    reference = run_streams(cluster, bodies=bodies)
    repaired = count_outcome(cluster, "repaired")
    with flooded(cluster):
        streams = run_streams(
            cluster, bodies=bodies, during=lambda: inject(cluster.runtime_dir.parent, 1, Corruption("nan"))
        )
    assert_same(streams, reference)
    cluster.wait_for(lambda: count_outcome(cluster, "repaired") > repaired)


def test_flood_continues_through_a_rank_loss_and_a_supervisor_failover(cluster: Cluster) -> None:
    with under_load(cluster), flooded(cluster):
        cluster.kill(0)
        cluster.wait_for(cluster.last_shrink)
        os.kill(supervisor := cluster.supervisor_pid, signal.SIGKILL)
        cluster.wait_for_failover(supervisor)
