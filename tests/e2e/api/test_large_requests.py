"""Large requests are validated and rendered in a sandbox, with the same results as small ones."""

import contextlib
import json
import os
import signal

import httpx
import pytest

from elastic_daemon.frontend.middleware.json_body import LARGE_BODY_BYTES
from tests.e2e.cluster import under_load

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm(slow=True)]

QUESTION = "add 384 + 729 ="
PARTS = [{"role": "user", "content": [{"type": "text", "text": QUESTION}]}]
GREEDY = {"temperature": 0, "max_tokens": 8}
REQUESTS = {
    "/v1/completions": ({"prompt": [QUESTION, "add 1 + 2 ="], "echo": True, **GREEDY}, "choices"),
    "/v1/chat/completions": ({"messages": PARTS, **GREEDY}, "choices"),
    "/v1/chat/completions/batch": ({"messages": [PARTS, PARTS], **GREEDY}, "choices"),
    "/v1/messages": ({"model": "tiny-moe", "messages": PARTS, **GREEDY}, "content"),
    "/v1/messages/count_tokens": ({"model": "tiny-moe", "messages": PARTS}, "input_tokens"),
    "/v1/responses": ({"input": [{"role": "user", "content": QUESTION}], "temperature": 0}, "usage"),
    "/tokenize": ({"messages": PARTS, "return_token_strs": True}, "token_strs"),
    "/detokenize": ({"tokens": [40, 41, 42]}, "prompt"),
}
INVALID = [
    ("/v1/completions", {"prompt": QUESTION, "temperature": "hot"}),
    ("/v1/completions", {"prompt": "x" * 3000}),
    ("/v1/completions", {"prompt": QUESTION, "top_p": 7}),
    ("/v1/chat/completions", {"messages": [{"role": "user", "content": [{"type": "unknown"}]}]}),
    ("/v1/chat/completions", {"messages": PARTS, "model": "other"}),
    ("/v1/responses", {"input": [5]}),
]


def post_small_and_large(cluster, path, content):
    """White space makes the body large without changing its meaning."""
    body, headers = httpx.Request("POST", "/", json=content).content, {"Content-Type": "application/json"}
    return [
        httpx.post(cluster.url + path, content=body + padding, headers=headers, timeout=120)
        for padding in (b"", b" " * LARGE_BODY_BYTES)
    ]


@pytest.mark.parametrize("path", REQUESTS)
def test_same_response(cluster, path):
    content, field = REQUESTS[path]
    small, large = post_small_and_large(cluster, path, content)
    assert (small.status_code, large.status_code) == (200, 200), large.text
    assert small.json()[field] == large.json()[field]
    assert cluster.find_processes("sandbox")


@pytest.mark.parametrize(("path", "content"), INVALID)
def test_same_error(cluster, path, content):
    small, large = post_small_and_large(cluster, path, content)
    assert 400 <= small.status_code == large.status_code < 500
    assert small.json()["error"]["param"] == large.json()["error"]["param"]


def test_truncation_of_a_huge_text_keeps_the_same_tokens(cluster):
    def prompt_tokens(repeats):
        content = {"prompt": "add 1 + 2 " * repeats, "truncate_prompt_tokens": 100, "return_token_ids": True, **GREEDY}
        response = httpx.post(f"{cluster.url}/v1/completions", json=content, timeout=120)
        return response.raise_for_status().json()["choices"][0]["prompt_token_ids"]

    assert prompt_tokens(2_000_000) == prompt_tokens(100)


def test_body_beyond_the_memory_limit_is_refused_and_ends_only_its_sandbox(cluster):
    """Each invalid item becomes an error, which takes hundreds of bytes."""
    front_end = cluster.find_processes("front end")
    response = httpx.post(f"{cluster.url}/detokenize", json={"tokens": [None] * 2_000_000}, timeout=120)
    assert response.status_code == 400 and "--max-request-memory" in response.text
    assert post_small_and_large(cluster, "/tokenize", {"prompt": QUESTION})[1].status_code == 200
    assert cluster.find_processes("front end") == front_end


def test_idle_sandbox_that_was_killed_is_replaced(cluster):
    post_small_and_large(cluster, "/tokenize", {"prompt": QUESTION})
    for pid in (killed := cluster.find_processes("sandbox")):
        os.kill(pid, signal.SIGKILL)
    cluster.wait_for(lambda: set(killed).isdisjoint(cluster.descendants()))
    assert post_small_and_large(cluster, "/tokenize", {"prompt": QUESTION})[1].status_code == 200


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.slow)])
def test_lost_sandbox_zygote_costs_no_request(cluster, number):
    front_end, [zygote] = cluster.find_processes("front end"), cluster.find_processes("sandbox zygote")
    with under_load(cluster):
        os.kill(zygote, number)
        for pid in cluster.find_processes("sandbox"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert post_small_and_large(cluster, "/tokenize", {"prompt": QUESTION})[1].status_code == 200
    cluster.wait_for(lambda: zygote not in cluster.descendants())
    assert cluster.find_processes("front end") == front_end


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages"])
@pytest.mark.parametrize(("turns", "text"), [(1, "add 1 + 2 " * 1_600_000), (200_000, "1")], ids=["text", "turns"])
def test_what_exceeds_the_context_gets_the_error_on_which_agents_compact(cluster, path, turns, text):
    content = {"model": "tiny-moe", "messages": [{"role": "user", "content": text}] * turns, **GREEDY}
    response = httpx.post(cluster.url + path, json=content, timeout=120)
    assert response.status_code == 400 and "maximum context length" in response.text


@pytest.mark.parametrize("padding", [0, LARGE_BODY_BYTES])
def test_half_an_emoji_is_a_replacement_character(cluster, padding):
    def tokenize(text):
        body = json.dumps({"messages": [{"role": "user", "content": text}]}) + " " * padding
        response = httpx.post(f"{cluster.url}/tokenize", content=body, headers={"Content-Type": "application/json"})
        return response.raise_for_status().json()["tokens"]

    assert tokenize("out \ud83d") == tokenize("out \ufffd")


def test_websocket_handshake_gets_426(cluster):
    headers = {"Connection": "Upgrade", "Upgrade": "WebSocket"}
    assert httpx.get(f"{cluster.url}/v1/responses", headers=headers).status_code == 426
