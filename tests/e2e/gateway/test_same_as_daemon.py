"""A client that sends the same bytes to a daemon and to its gateway cannot tell them apart."""

import asyncio
import json
import random
import re
import socket
import time
from urllib.parse import urlsplit

import httpx
import pytest

from elastic_daemon.api.limits import MAX_HEADERS
from tests.e2e.cluster import log_records
from tests.e2e.gateway.conftest import start_daemon
from tests.e2e.gateway.sdk_load import KINDS, assert_same_responses, send_all
from tests.support.gateway import Gateway
from tests.support.nginx import nginx

pytestmark = pytest.mark.e2e

KEY, PAGE, MAX_BODY = "key-of-the-clients", "https://page.example", "2000000"
AUTH = f"Authorization: Bearer {KEY}"
MESSAGES = [{"role": "user", "content": "add 384 + 729 ="}]
BODIES = {
    "/v1/completions": {"prompt": "add 384 + 729 =", "max_tokens": 4, "temperature": 0},
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": 4, "temperature": 0},
    "/v1/messages": {"model": "tiny-moe", "messages": MESSAGES, "max_tokens": 4, "temperature": 0},
    "/v1/responses": {"input": MESSAGES, "max_output_tokens": 4, "temperature": 0},
    "/tokenize": {"prompt": "add"},
}
OTHER_PATHS = "/v1/models", "/version", "/v1/responses/resp_1", "/nowhere", "/v1/completions/", "/api/v1/models", "/%2e"
CHANGES = {}, {"stream": True}, {"model": "other"}, {"model": 5}, {"max_tokens": -1}, {"user": "x" * 100_000}
HEADERS = (
    [],
    [f"Origin: {PAGE}"],
    ["Origin: https://other.example"],
    [f"Origin: {PAGE}", "Access-Control-Request-Method: POST", "Access-Control-Request-Headers: authorization"],
    [f"Cookie: {'c' * 30_000}"],
    [f"Cookie: {'c' * 70_000}"],
    ["Accept: a", "Accept: b", "X-Request-Id: mine"],
    [f"X-{n}: x" for n in range(MAX_HEADERS - 5)],
    [f"X-{n}: x" for n in range(MAX_HEADERS)],
    ["Accept-Encoding: gzip"],
    ["Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA"],
    ["Connection: Upgrade", "Upgrade: websocket"],
    ["X-Forwarded-For: 192.0.2.1", "X-Note: caf\xe9"],
)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gw")
    flags = "--allowed-origins", json.dumps([PAGE]), "--enable-request-id-headers", "--root-path", "/api"
    limit = "--max-body-size", MAX_BODY
    with (
        start_daemon(directory, "a", *flags, *limit, env={"ELASTIC_API_KEY": KEY}) as daemon,
        Gateway(directory, daemon.url, *limit) as gateway,
    ):
        gateway.wait_until_ready()
        yield daemon, gateway
        assert KEY not in gateway.log
        assert not gateway.count("requests_moved_total") and not gateway.count("requests_lost_total")


def encode(method, path, body=b"", headers=(AUTH,), version="1.1", *, chunked=False):
    framing = "Transfer-Encoding: chunked" if chunked else f"Content-Length: {len(body)}"
    lines = [f"{method} {path} HTTP/{version}", "Host: localhost", "Content-Type: application/json", framing, *headers]
    body = (b"%x\r\n%b\r\n" % (len(body), body)) * bool(body) + b"0\r\n\r\n" if chunked else body
    return "\r\n".join([*lines, "Connection: close", "", ""]).encode("latin-1") + body


def exchange(url, request):
    """Return each read with its time."""
    reads = []
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 60) as connection:
        connection.sendall(request)
        while data := connection.recv(1 << 20):
            reads.append((time.monotonic(), data))
    return reads


def observe(url, request):
    """Return the status line, the headers and the body, without what differs between any two responses."""
    head, _, body = b"".join(data for _, data in exchange(url, request)).partition(b"\r\n\r\n")
    if b"transfer-encoding: chunked" in head:
        assert body.endswith(b"0\r\n\r\n")
        body = b"".join(body.split(b"\r\n")[1::2])
    status, *headers = re.sub(rb"date: [^\r]*|[0-9a-f]{32}", b"", head).split(b"\r\n")
    body = re.sub(rb'[0-9a-f]{16,}|"created(_at)?":\d+|msg_\w+', b"", body)
    return status, sorted(headers), merge_events(body)


def merge_events(body):
    """Tokens that are ready together share an event."""
    return (body.split(b"\n\n")[-2][:40], body[:12]) if body.startswith((b"data:", b"event:")) else body


def assert_same(pair, request):
    direct, indirect = (observe(server.url, request) for server in pair)
    assert indirect == direct, request[:300]


@pytest.mark.parametrize("seed", range(4))
def test_generated_requests(pair, seed):
    rng = random.Random(seed)
    for _ in range(100):
        path = rng.choice([*BODIES, *BODIES, *OTHER_PATHS])
        method = rng.choice(["POST" if path in BODIES else "GET"] * 6 + ["GET", "POST", "HEAD", "OPTIONS", "DELETE"])
        body = json.dumps(BODIES[path] | rng.choice(CHANGES)).encode() if path in BODIES else b""
        body = rng.choice([body] * 8 + [body[:-1], b"\xff"])
        key = rng.choice([[AUTH]] * 6 + [[f"x-api-key: {KEY}"], ["Authorization: Bearer wrong"], []])
        version = rng.choice(["1.1", "1.1", "1.0"])
        chunked = version == "1.1" and rng.random() < 0.2
        assert_same(pair, encode(method, path, body, [*key, *rng.choice(HEADERS)], version, chunked=chunked))


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/messages"])
def test_refusals_that_the_gateway_makes_itself(pair, path):
    origin = f"Origin: {PAGE}"
    assert_same(pair, encode("POST", path, b"x" * (int(MAX_BODY) + 1), [AUTH, origin]))
    assert_same(pair, encode("POST", path, b"x" * 1_000_000, ["Authorization: Bearer wrong", origin]))
    assert_same(pair, encode("POST", path, b"x" * 9, ["Expect: 100-continue", origin])[:-9])
    assert_same(pair, encode("POST", path, b"{}", [f"{AUTH}\r"]))


def test_control_routes_and_the_dashboard(pair):
    for method, path in (("GET", "/experts"), ("GET", "/dashboard"), ("GET", "/dashboard/")):
        assert_same(pair, encode(method, path))
    assert httpx.head(f"{pair[1].url}/health").status_code == 200
    assert "vllm:" in pair[1].get("/metrics?of=daemon").text


def test_tokens_arrive_one_by_one_through_nginx(pair, tmp_path):
    body = json.dumps({"prompt": "count 1 to 900 =", "max_tokens": 60, "ignore_eos": True, "stream": True}).encode()
    with nginx(tmp_path, urlsplit(pair[1].url).port, "") as url:
        assert len(exchange(url, encode("POST", "/v1/completions", body))) > 20


def test_each_request_has_one_log_line(pair):
    gateway, body = pair[1], BODIES["/v1/chat/completions"] | {"model": "tiny-moe"}
    response = httpx.post(f"{gateway.url}/v1/chat/completions", json=body, headers={"x-api-key": KEY}).json()
    gateway.wait_for(lambda: response["id"] in gateway.log)
    [line] = [one for one in log_records(gateway.log, "request") if one["request_id"] == response["id"]]
    assert (line["model"], line["upstream"], line["status"]) == ("tiny-moe", pair[0].url, 200) and line["seconds"] > 0
    assert gateway.count("upstream_first_byte_seconds_count", upstream=pair[0].url)


def test_a_compressing_proxy_before_the_daemon_changes_nothing(daemon, tmp_path):
    kinds = KINDS[:4]
    with nginx(tmp_path, urlsplit(daemon.url).port, "gzip on; gzip_types *; gzip_http_version 1.0;") as url:
        with Gateway(tmp_path, url) as gateway:
            responses = asyncio.run(send_all(gateway.wait_until_ready().url, kinds))
            assert not gateway.count("requests_moved_total")
    assert_same_responses(responses, asyncio.run(send_all(daemon.url, kinds)))
