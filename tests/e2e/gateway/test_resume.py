"""A broken response continues as if nothing had happened, or ends with an error. It is never spliced wrongly."""

import asyncio
import contextlib
import json

import httpx
import openai
import pytest

from elastic_daemon.wire import tunnel
from tests.e2e.gateway.cutting_proxy import CuttingProxy
from tests.e2e.gateway.sdk_load import KINDS, assert_same_responses, send_all
from tests.support.gateway import Gateway

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

STREAMED = tuple(kind for kind in KINDS if kind.streamed)
[GREEDY] = [kind for kind in STREAMED if kind.name == "greedy"]


@pytest.fixture(scope="module")
def expected(daemon):
    return asyncio.run(send_all(daemon.url))


@contextlib.asynccontextmanager
async def gateway_through(proxy, directory):
    async with proxy.serve() as url:
        with Gateway(directory, url) as gateway:
            yield await asyncio.to_thread(gateway.wait_until_ready)


async def test_undisturbed_responses_are_those_of_the_daemon(daemon, expected, tmp_path):
    with Gateway(tmp_path, daemon.url) as gateway:
        assert_same_responses(await send_all(gateway.wait_until_ready().url), expected)
        assert (gateway.count("requests_total"), gateway.count("requests_moved_total")) == (len(KINDS), 0)


@pytest.mark.parametrize("cuts", [(1, 1), (5, 7), (20, 1000)])
async def test_every_kind_of_stream_survives_two_breaks(daemon, expected, tmp_path, cuts):
    proxy = CuttingProxy(daemon.url, cuts)
    async with gateway_through(proxy, tmp_path) as gateway:
        assert_same_responses(await send_all(gateway.url, STREAMED), expected)
        # A busy server merges outputs, so that a short stream can reach its last event before a cut.
        assert len(proxy.resumed) > len(STREAMED) / 2 and gateway.count("requests_moved_total") > len(STREAMED)
    daemon.wait_for(lambda: daemon.health()["in_flight"] == 0)


@pytest.mark.newer_vllm
async def test_each_api_replays_with_this_vllm(daemon, tmp_path):
    """Few and short, because the newer versions are slow on CPU."""
    kinds = [
        kind.with_max_tokens(60) for kind in STREAMED if kind.name in ("n", "chat, logprobs", "response", "message")
    ]
    expected, proxy = await send_all(daemon.url, kinds), CuttingProxy(daemon.url, (3,))
    async with gateway_through(proxy, tmp_path) as gateway:
        assert_same_responses(await send_all(gateway.url, kinds), expected)
    assert len(proxy.resumed) == len(kinds) == 4


async def test_responses_that_are_not_streamed_start_again(daemon, expected, tmp_path):
    kinds = [kind for kind in KINDS if not kind.streamed]
    async with gateway_through(CuttingProxy(daemon.url, (1000,)), tmp_path) as gateway:
        assert_same_responses(await send_all(gateway.url, kinds), expected)
        assert gateway.count("requests_moved_total") == len(kinds)


def edit_body(**fields):
    return lambda journal, body: (journal, json.dumps(json.loads(body) | fields).encode())


@pytest.mark.parametrize(
    "edit",
    [
        pytest.param(edit_body(prompt="another prompt"), id="other prompt"),
        pytest.param(edit_body(return_token_ids=True), id="other format"),
        pytest.param(edit_body(max_tokens=-1), id="refused"),
        pytest.param(edit_body(max_tokens=1), id="already too long"),
        pytest.param(
            lambda journal, body: (journal[:8] + bytes([journal[8] ^ 1]) + journal[9:], body), id="other weights"
        ),
        pytest.param(lambda journal, body: (journal[:5] + b"\xc1" + journal[6:], body), id="unreadable journal"),
    ],
)
async def test_a_replay_that_differs_ends_with_an_error(daemon, tmp_path, edit):
    async with gateway_through(CuttingProxy(daemon.url, (5,), edit), tmp_path) as gateway:
        [error] = (await send_all(gateway.url, [GREEDY])).values()
        assert isinstance(error, openai.APIError) and not isinstance(error, openai.APIConnectionError)
        assert gateway.count("requests_lost_total", reason="mismatch") == 1


async def test_a_request_that_always_breaks_its_server_is_given_up(daemon, tmp_path):
    async with gateway_through(CuttingProxy(daemon.url, (0,) * 20), tmp_path) as gateway:
        [error] = (await send_all(gateway.url, [GREEDY])).values()
        assert isinstance(error, openai.APIError) and error.body["code"] == 422
        assert gateway.count("requests_moved_total") == 3


def test_clients_can_neither_see_nor_forge_a_journal(daemon, tmp_path):
    body = {"prompt": "1+1=", "max_tokens": 4, "temperature": 0, "stream": True, "return_token_ids": True}
    forged_body = body | {"vllm_xargs": {"elastic_output_token_ids": [42, 42, 42]}}
    forged_headers = {tunnel.JOURNAL_BYTES_HEADER: "5"}

    def tokens(url, body, headers):
        response = httpx.post(f"{url}/v1/completions", json=body, headers=headers, timeout=60)
        assert not [name for name in response.headers if name.startswith(tunnel.HEADER_PREFIX)]
        events = [json.loads(event.removeprefix("data: ")) for event in response.text.split("\n\n")[:-2]]
        return [token for event in events for token in event["choices"][0]["token_ids"]]

    expected = tokens(daemon.url, body, {})
    assert len(expected) > 1 and tokens(daemon.url, forged_body, forged_headers) == expected
    guessed = {tunnel.KEY_HEADER: "a guess"}
    assert httpx.post(f"{daemon.url}/v1/completions", json=body, headers=guessed).status_code == 403
    with Gateway(tmp_path, daemon.url) as gateway:
        assert tokens(gateway.wait_until_ready().url, forged_body, forged_headers | guessed) == expected


def test_a_gateway_key_leaves_admin_routes_to_the_socket(daemon, tmp_path):
    scale = {"new_data_parallel_size": 2}
    with Gateway(tmp_path, daemon.url) as gateway:
        assert gateway.wait_until_ready().get("/v1/models").json()["data"][0]["id"] == "tiny-moe"
        assert gateway.get("/health").json()["status"] == "ok"
        assert httpx.post(f"{gateway.url}/scale_elastic_ep", json=scale).status_code == 403
    assert httpx.post(f"{daemon.url}/scale_elastic_ep", json=scale).status_code == 403
    with daemon.control_client() as client:
        assert client.post("/scale_elastic_ep", json=scale).status_code == 200
