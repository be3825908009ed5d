"""vLLM's media downloads reach a non-public address only if its host is listed. All servers are the test's own."""

import asyncio
import socket
from types import SimpleNamespace

import pytest
from aiohttp import web
from vllm.connections import HTTPConnection, global_http_connection
from vllm.exceptions import VLLMClientError
from vllm.multimodal.media.connector import MediaConnector

from elastic_daemon.frontend import media_urls
from elastic_daemon.patches import registry

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

AS_BYTES = SimpleNamespace(get_max_bytes=lambda: None, load_bytes=bytes)


@pytest.fixture
async def server(monkeypatch):
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    paths = []

    async def handle(request):
        paths.append(request.path)
        if "to" in request.query:
            raise web.HTTPFound(request.query["to"])
        return web.Response(body=b"image")

    await (runner := web.ServerRunner(web.Server(handle))).setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield SimpleNamespace(port=runner.addresses[0][1], paths=paths)
    await runner.cleanup()


@pytest.fixture
def fetch(monkeypatch):
    async def fetch(url, allowed=()):
        monkeypatch.setattr(registry, "_installed", {})
        monkeypatch.setattr(HTTPConnection, "get_async_client", None)
        media_urls.restrict_media_urls(allowed)
        async with await global_http_connection.get_async_client():
            return await MediaConnector().load_from_url_async(url, AS_BYTES, fetch_timeout=30)

    return fetch


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "2130706433", "127.1", "[::ffff:127.0.0.1]"])
async def test_loopback_is_refused_in_every_spelling(server, fetch, host):
    with pytest.raises((VLLMClientError, ValueError)):
        await fetch(f"http://{host}:{server.port}/secret")
    assert server.paths == []


async def test_listed_host_is_fetched_but_cannot_redirect_to_an_unlisted_one(server, fetch):
    assert await fetch(f"http://localhost:{server.port}/image", ["localhost"]) == b"image"
    with pytest.raises(VLLMClientError, match="--allowed-media-domains"):
        await fetch(f"http://localhost:{server.port}/moved?to=http://127.0.0.1:{server.port}/secret", ["localhost"])
    assert server.paths == ["/image", "/moved"]


async def test_name_that_turns_private_after_the_first_check_is_refused(server, fetch, monkeypatch):
    loop, answers = asyncio.get_running_loop(), [socket.gaierror()]
    resolve = loop.getaddrinfo

    async def changing(host, *args, **kwargs):
        if answers:
            raise answers.pop()
        return await resolve("127.0.0.1", *args, **kwargs)

    monkeypatch.setattr(loop, "getaddrinfo", changing)
    with pytest.raises(VLLMClientError, match="--allowed-media-domains"):
        await fetch(f"http://localhost:{server.port}/secret")
    assert server.paths == []


async def test_proxy_is_not_asked_for_a_private_address(server, fetch, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://localhost:{server.port}")
    assert await fetch(f"http://127.0.0.1:{server.port}/image", ["127.0.0.1"]) == b"image"
    with pytest.raises(VLLMClientError, match="--allowed-media-domains"):
        await fetch(f"http://127.0.0.1:{server.port}/secret")
    assert server.paths == ["/image"]


def test_address_classes():
    internal = (
        "0.0.0.0",
        "10.1.2.3",
        "100.64.0.1",
        "169.254.0.1",
        "224.0.0.1",
        "fe80::1",
        "fd00::1",
        "64:ff9b::a01:203",
    )
    assert not any(map(media_urls.is_public, internal))
    assert all(map(media_urls.is_public, ("8.8.8.8", "2001:4860:4860::8888", "64:ff9b::808:808")))
