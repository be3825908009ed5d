"""What takes no time with the bundled model's hundred tokens takes seconds with those of a real one.

All ranks wait meanwhile, and the watchdog must not take the one that works for one that hangs.
"""

import httpx
import pytest

from tests import nursery
from tests.e2e.cluster import Cluster, assert_same, run_streams

pytestmark = pytest.mark.chaos

ONLY_GUIDANCE_CAN = {"type": "array", "items": {"type": "integer", "multipleOf": 3}, "minItems": 30}
SLOW_MASKS = r"(\w{1,20} ){50}"
WORK = {
    "the first grammar of a library": {"structured_outputs": {"json": ONLY_GUIDANCE_CAN}},
    "slow masks": {"n": 100, "structured_outputs": {"regex": SLOW_MASKS}},
    "many rows of logits": {"n": 128, "top_p": 0.9, "frequency_penalty": 0.5, "logprobs": 5},
    "scores of a prompt": {"prompt": list(range(1000, 1900)), "prompt_logprobs": 1},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("vocabulary")
    model = str(directory / "model")
    status, said = nursery.run("tests.contract.large_vocabulary", model, timeout_s=120)
    assert status == 0, said
    flags = ("--served-model-name", "tiny-moe", "--dtype", "float32", "--max-model-len", "1024", "-dp", "2")
    with Cluster(directory / "run", model, *flags, "--restore", "auto") as running:
        yield running


@pytest.mark.parametrize("work", WORK)
@pytest.mark.thorough
def test_no_rank_is_excluded(cluster, work):
    before = cluster.events("rank_excluded")
    body = {"prompt": "hello", "max_tokens": 3, "temperature": 1, "seed": 5} | WORK[work]
    answer = httpx.post(f"{cluster.url}/v1/completions", json=body, headers={"X-data-parallel-rank": "0"}, timeout=300)
    assert answer.status_code == 200, answer.text
    assert len(answer.json()["choices"]) == body.get("n", 1)
    assert cluster.events("rank_excluded") == before


def test_a_grammar_of_that_library_goes_on_elsewhere(cluster):
    before = len(cluster.events("rank_excluded"))
    prompts = ["one for each rank", "and the other"]
    asked = {"structured_outputs": {"json": ONLY_GUIDANCE_CAN}, "ignore_eos": False}
    moved = run_streams(cluster, prompts, during=lambda: cluster.kill(0), in_order=True, **asked)
    assert [event["rank"] for event in cluster.events("rank_excluded")[before:]] == [0]
    assert cluster.logged("request_readmitted")
    assert_same(moved, run_streams(cluster, prompts, **asked))
