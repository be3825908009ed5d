"""Work that is instant with the bundled model's tiny vocabulary takes seconds with a realistic one.

All ranks wait for the busy one, and the watchdog must not mistake that for a hang.
"""

import httpx
import pytest

from tests.e2e.cluster import Cluster, assert_same, run_streams
from tests.support import fork_server

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

GUIDANCE_ONLY_SCHEMA = {"type": "array", "items": {"type": "integer", "multipleOf": 3}, "minItems": 30}
SLOW_MASKS = r"(\w{1,20} ){50}"
WORK = {
    "first-guidance-grammar": {"structured_outputs": {"json": GUIDANCE_ONLY_SCHEMA}},
    "slow-masks": {"n": 100, "structured_outputs": {"regex": SLOW_MASKS}},
    "many-logit-rows": {"n": 128, "top_p": 0.9, "frequency_penalty": 0.5, "logprobs": 5},
    "prompt-logprobs": {"prompt": list(range(1000, 1900)), "prompt_logprobs": 1},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("vocabulary")
    model = str(directory / "model")
    status, output = fork_server.run("tests.contract.models.large_vocabulary", model, timeout_s=120)
    assert status == 0, output
    flags = ("--served-model-name", "tiny-moe", "--dtype", "float32", "--max-model-len", "1024", "-dp", "2")
    with Cluster(directory / "run", model, *flags, "--restore", "auto") as running:
        yield running


@pytest.mark.parametrize("work", WORK)
def test_slow_sampling_excludes_no_rank(cluster, work):
    before = cluster.events("rank_excluded")
    body = {"prompt": "hello", "max_tokens": 3, "temperature": 1, "seed": 5} | WORK[work]
    response = httpx.post(
        f"{cluster.url}/v1/completions", json=body, headers={"X-data-parallel-rank": "0"}, timeout=300
    )
    assert cluster.events("rank_excluded") == before
    if work != "slow-masks" or response.status_code != 400:  # on a slow machine, they exceed a request's limit
        assert response.status_code == 200, response.text
        assert len(response.json()["choices"]) == body.get("n", 1)


def test_guidance_grammar_is_replayed_on_another_rank(cluster):
    before = len(cluster.events("rank_excluded"))
    prompts = ["one for each rank", "and the other"]
    fields = {"structured_outputs": {"json": GUIDANCE_ONLY_SCHEMA}, "ignore_eos": False}
    moved = run_streams(cluster, prompts, during=lambda: cluster.kill(0), in_order=True, **fields)
    assert [event["rank"] for event in cluster.events("rank_excluded")[before:]] == [0]
    assert cluster.readmitted()
    assert_same(moved, run_streams(cluster, prompts, **fields))
