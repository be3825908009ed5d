"""Expensive and invalid requests are refused on every route, and leave no traceback or control character in the log."""

import json

import httpx
import pytest

from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm(slow=True)]

CHAT_PATHS = ("/v1/chat/completions", "/v1/messages")
GENERATING_PATHS = ("/v1/completions", *CHAT_PATHS, "/v1/chat/completions/batch", "/v1/responses")
MIB = "r" * 2**20


def post(cluster, path, text="count", headers=None, **fields):
    messages = [{"role": "user", "content": text}]
    prompt = {
        "/v1/completions": {"prompt": text, "max_tokens": 2},
        "/v1/responses": {"input": text, "max_output_tokens": 2},
        "/v1/chat/completions/batch": {"messages": [messages], "max_tokens": 2},
    }.get(path, {"messages": messages, "max_tokens": 2})
    body = json.dumps({"model": "tiny-moe", **prompt, **fields})
    headers = {"content-type": "application/json", **(headers or {})}
    return httpx.post(cluster.url + path, content=body, headers=headers, timeout=120)


@pytest.mark.parametrize("path", GENERATING_PATHS)
def test_long_request_id_is_refused(cluster, path):
    assert post(cluster, path, request_id="r" * 1024).status_code == 200
    assert post(cluster, path, request_id=MIB).status_code == 400
    assert post(cluster, path, headers={"X-Request-Id": "r" * 1025}).status_code == 400


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions"])
def test_expensive_copies_are_refused_before_the_response_starts(cluster, path, stream):
    for fields in ({"vllm_xargs": {"a": "r" * 2**18}}, {"text": "1" * 2040}):
        assert post(cluster, path, stream=stream, n=4000, **fields).status_code == 400
        assert post(cluster, path, stream=stream, n=2, **fields).status_code == 200
    cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)


def test_many_prompts_and_choices_are_served_in_order(cluster):
    sums = [(a, b) for a in range(1, 9) for b in range(1, 9)]
    prompts = [f"add {a} + {b} =" for a, b in sums]
    choices = post(cluster, "/v1/completions", prompts, n=4, echo=True).json()["choices"]
    assert len(choices) == 4 * len(prompts)
    assert all(choice["text"].startswith(prompts[choice["index"] // 4]) for choice in choices)


def test_mistakes_log_no_traceback(cluster):
    start = len(cluster.log)
    image = [{"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}]
    post(cluster, "/v1/messages/count_tokens", "1" * 5000)  # vLLM 0.32 refuses it, and later versions count it
    for path in GENERATING_PATHS:
        assert post(cluster, path, "1" * 5000).status_code == 400, path
    for path in (*CHAT_PATHS, "/v1/messages/count_tokens"):
        assert post(cluster, path, image).status_code == 400, path
    for path in ("/v1/completions", *CHAT_PATHS, "/v1/responses"):
        late = {"stop_token_ids": [500], "top_k": 2**70}  # found only after the stream has started
        for fields in (late, {"text": "1" * 5000}):
            assert "error" in post(cluster, path, stream=True, **fields).text, path
        for fields in ({"bad_words": ["\ud83d"]}, {"instructions": "\ud83d"}):
            assert post(cluster, path, stream=True, **fields).status_code == 200, path
    running = post(cluster, "/v1/responses", background=True, ignore_eos=True, max_output_tokens=2000).json()
    assert httpx.post(f"{cluster.url}/v1/responses/{running['id']}/cancel", timeout=120).status_code == 200
    # The log is relayed asynchronously, and this line follows all others.
    assert post(cluster, "/v1/chat/completions", model="the-last-mistake").status_code == 404
    cluster.wait_for(lambda: "the-last-mistake" in cluster.log[start:])
    assert "Traceback" not in cluster.log[start:]


@pytest.mark.slow
def test_request_log_escapes_control_characters(tmp_path):
    flags = ("--data-parallel-size", "2", "--api-server-count", "2", "--enable-log-requests", "--enable-log-outputs")
    with Cluster(tmp_path / "run", *flags, env={"VLLM_LOGGING_LEVEL": "DEBUG"}) as cluster:
        for number, path in enumerate(GENERATING_PATHS):
            text = f"a\x1b[31mRED\x9b\nforged{number}"
            response = post(cluster, path, request_id=text, stop=[text], headers={"X-Session-Id": b"\x9b"})
            assert response.status_code == 200
        cluster.wait_for(lambda: rf"a\u001b[31mRED\u009b\nforged{number}" in cluster.log)
        log = cluster.log
    assert "\x1b[31mRED" not in log and "\x9b" not in log
    assert all("RED" in line for line in log.splitlines() if "forged" in line)
