"""Faults that recur after every regroup must not loop forever: either a rank or a request is given up."""

import json
import re
import resource
from pathlib import Path

import httpx
import openai
import pytest

from elastic_daemon.controller.policy import Policy
from elastic_daemon.node.processes.startup import NO_CORE_LIMIT
from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, assert_same, expected_streams, run_streams
from tests.support.messages import numbers_in

pytestmark = pytest.mark.chaos


def broken_links(rank: int | None) -> dict[str, str]:
    """Return the environment that fails every step of this rank, or of all ranks for None."""
    return {"ELASTIC_FAULT_LINKS": json.dumps({"rank": rank, "every_s": 0.001})}


def test_rank_whose_links_keep_breaking_is_parked_without_losing_requests(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", env=broken_links(1)) as cluster:
        assert_correct_output(cluster, max_tokens=20)
        assert cluster.active() == [0, 2, 3]
        [parked] = cluster.events("rank_parked")
        assert parked["rank"] == 1 and not cluster.events("rank_excluded")
        assert any(fault["error"] in parked["reason"] for fault in cluster.events("rank_fault"))
        cluster.verify_experts()
        assert_correct_output(cluster, max_tokens=20)


def test_requests_fail_when_no_step_succeeds_and_no_rank_can_be_excluded(tmp_path: Path) -> None:
    small = ("--data-parallel-size", "2", "--survive-losses", "0")
    with Cluster(tmp_path / "run", *small, env=broken_links(None)) as cluster:
        streams = run_streams(cluster, max_tokens=20)
        reasons = [event["reason"] for event in cluster.events("requests_given_up")]
        assert all(Policy.max_fault_streak in numbers_in(reason) for reason in reasons)
        for seen in streams:
            assert seen.error is not None
            assert any(json.dumps(reason)[1:-1] in seen.error for reason in reasons), seen.error
        assert cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)
        assert not cluster.events("rank_excluded")


@pytest.mark.parametrize(
    ("processor", "reason", "stacks"),
    [
        pytest.param("Raising", "^ValueError: bug in a logits processor$", 0, id="exception"),
        pytest.param("Segfaulting", "SIGSEGV", 2, id="segfault"),
        pytest.param("Aborting", "SIGABRT", 2, id="abort"),
        pytest.param("Exiting", r"\b3\b", 0, id="exit"),
    ],
)
def test_poison_request_crashes_two_ranks_and_fails_alone(
    tmp_path: Path, processor: str, reason: str, stacks: int
) -> None:
    with Cluster(tmp_path / "run", "--logits-processors", f"tests.chaos.crashing_processors:{processor}") as cluster:
        reference = expected_streams()
        poison = {"vllm_xargs": {"fails_at": 20}}
        bodies = [*([{}] * len(PROMPTS)), poison]
        *others, poisoned = run_streams(cluster, [*PROMPTS, PROMPTS[0]], bodies=bodies)
        assert_same(others, reference)
        assert poisoned.token_ids == reference[0].token_ids[:20]
        assert poisoned.error is not None and 2 in numbers_in(poisoned.error)
        [given_up] = cluster.wait_for(lambda: cluster.logged("requests_given_up"))
        assert (len(given_up["requests"]), given_up["deaths"]) == (1, 2)
        cluster.wait_for(lambda: len(cluster.active()) == 2)  # the streams may finish before the last regroup
        assert [bool(re.search(reason, event["reason"])) for event in cluster.events("rank_excluded")] == [True] * 2
        assert cluster.log.count("Fatal Python error") == stacks
        for pid in (cluster.supervisor_pid, cluster.pid(cluster.active()[0])):
            soft, hard = resource.prlimit(pid, resource.RLIMIT_CORE)
            assert soft == NO_CORE_LIMIT or not hard
        cluster.verify_experts()


@pytest.mark.parametrize("api_servers", ["1", "2"])
def test_retries_of_a_poison_request_crash_no_rank(tmp_path, api_servers):
    flags = "--api-server-count", api_servers, "--logits-processors", "tests.chaos.crashing_processors:Raising"
    with (
        Cluster(tmp_path / "run", *flags) as cluster,
        openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="-") as client,
    ):
        request = {"model": "tiny-moe", "prompt": PROMPTS[0], "extra_body": {"vllm_xargs": {"fails_at": 3}}}
        for _ in range(3):
            with pytest.raises(openai.UnprocessableEntityError):
                client.completions.create(**request, temperature=0)
        with pytest.raises(openai.APIError):
            list(client.completions.create(**request, temperature=0, stream=True))
        assert len(cluster.events("rank_excluded")) == 2
        assert_correct_output(cluster)


def test_a_list_of_poison_prompts_is_retried_on_one_rank_and_only_once(tmp_path):
    flags = "-dp", "3", "--restore", "auto", "--logits-processors", "tests.chaos.crashing_processors:Raising"
    with Cluster(tmp_path / "run", *flags) as cluster:
        body = {"prompt": PROMPTS[:8], "temperature": 0, "vllm_xargs": {"fails_at": 0}}
        for _ in range(3):
            assert httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=120).status_code == 422
            cluster.wait_until_ok()
        assert len(cluster.events("rank_excluded")) <= 3 + 1
        assert_correct_output(cluster)


def test_rank_exits_when_its_input_thread_crashes(tmp_path):
    """Otherwise its heartbeat would continue, and every request sent to it would wait forever."""
    flags = ("-dp", "2", "--restore", "auto", "--logits-processors", "tests.chaos.crashing_processors:Unreadable")
    with Cluster(tmp_path / "run", *flags) as cluster:
        [poisoned] = run_streams(cluster, PROMPTS[:1], bodies=[{"vllm_xargs": {"unreadable": 1}}])
        [given_up] = cluster.wait_for(lambda: cluster.logged("requests_given_up"))
        assert given_up["deaths"] in numbers_in(poisoned.error)
        assert {event["reason"] for event in cluster.events("rank_excluded")} == {"MemoryError"}
        assert_correct_output(cluster)
