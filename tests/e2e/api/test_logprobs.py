"""Logprobs that the drill and the accuracy benchmark recompute afterwards match those of the original streams."""

import asyncio
import itertools
import os
import signal
from dataclasses import replace

import pytest

from bench import accuracy
from elastic_daemon.cli.drill import logprob_checks
from elastic_daemon.cli.drill.load import make_prompts, make_sampling_prompts, run_streams
from elastic_daemon.cli.drill.logprob_checks import measure_token_flips
from elastic_daemon.cli.drill.report import compare_runs
from elastic_daemon.cli.drill.sampling import make_samplings
from tests.e2e.cluster import Cluster

pytestmark = pytest.mark.e2e

AT = 5


async def test_drill_measures_the_margin_of_a_changed_token(cluster: Cluster) -> None:
    reference = await run_streams(cluster.url, make_prompts(3), 8, logprobs=20)
    ranked = [sorted(stream.logprobs[AT].items(), key=lambda pair: -pair[1]) for stream in reference]
    others = (ranked[0][1][0], ranked[1][-1][0], ranked[2][0][0])  # the runner-up, a far one, and the same
    disturbed = [
        replace(stream, token_ids=(*stream.token_ids[:AT], other, *stream.token_ids[AT + 1 :]))
        for stream, other in zip(reference, others, strict=True)
    ]
    comparison = compare_runs(reference, disturbed)
    near, far = await measure_token_flips(cluster.url, reference, disturbed, comparison)
    assert (near.stream, near.position) == (0, AT)
    assert near.nats == pytest.approx(ranked[0][0][1] - ranked[0][1][1], abs=1e-3)
    assert (far.stream, far.nats) == (1, None)
    assert await measure_token_flips(f"{cluster.url}/nothing", reference, disturbed, comparison) == ()


async def test_prompt_logprobs_match_the_logprobs_at_generation(cluster: Cluster) -> None:
    fields = {"max_tokens": 8, "temperature": 1.5, "seed": 1, "ignore_eos": True, "return_token_ids": True}
    written = await accuracy.complete(cluster.url, prompt="reverse qwertzuiopasdfghjkl", logprobs=0, **fields)
    found = await accuracy.score_texts(cluster.url, [written["prompt_token_ids"] + written["token_ids"]])
    assert found[-8:] == pytest.approx(written["logprobs"]["token_logprobs"], abs=1e-3)


async def test_drill_measures_the_rounding_error_of_a_recomputed_token(cluster):
    decoded = await logprob_checks.record_baseline(cluster.url, "count 1 to 9 =")
    assert await logprob_checks.measure_logprob_drift(cluster.url, decoded) < 1e-3
    assert await logprob_checks.measure_logprob_drift(cluster.url, replace(decoded, prefix=decoded.prefix[:-1])) > 0.01
    assert await logprob_checks.record_baseline(f"{cluster.url}/nothing", "count") is None
    assert await logprob_checks.measure_logprob_drift(f"{cluster.url}/nothing", decoded) is None


@pytest.mark.newer_vllm
def test_batch_invariant_logprobs_are_bit_identical_through_a_kill(tmp_path):
    flags = ("--dtype", "bfloat16", "--hf-overrides", '{"num_experts_per_tok": 6}', "--survive-losses", "1")
    flags += ("--max-num-batched-tokens", "32", "--max-num-seqs", "8", "--eplb-config", '{"step_interval": 25}')
    samplings = make_samplings("seeded", 8, 40)

    def streams(cluster, on_token=None):
        return asyncio.run(
            run_streams(cluster.url, make_sampling_prompts(samplings), 40, on_token, 5, samplings=samplings)
        )

    with Cluster(tmp_path / "run", *flags, env={"VLLM_BATCH_INVARIANT": "1"}) as cluster:
        reference, victim, seen = streams(cluster), cluster.pid(1), itertools.count()
        decoded = asyncio.run(logprob_checks.record_baseline(cluster.url, "count 1 to 9 ="))
        disturbed = streams(cluster, lambda *_: next(seen) == 40 and os.kill(victim, signal.SIGKILL))
        assert cluster.active() == [0, 2, 3]
        assert "experts_rearranged" in cluster.log
        assert [len(stream.logprobs) for stream in disturbed] == [40] * 8
        assert [stream.logprobs for stream in disturbed] == [stream.logprobs for stream in reference]
        assert asyncio.run(logprob_checks.measure_logprob_drift(cluster.url, decoded)) == 0
