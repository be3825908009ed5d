"""The head node is reached at its cached addresses unless DNS returns a different answer."""

import asyncio
import socket

import pytest

from elastic_daemon.cluster import rank_proxy


@pytest.mark.parametrize("answer", [None, socket.EAI_AGAIN, socket.EAI_NONAME], ids=["none", "later", "no such name"])
async def test_cache_is_used_when_dns_fails_temporarily(monkeypatch, answer):
    async def failing(*_, **__):
        if answer is None:
            await asyncio.Event().wait()
        raise socket.gaierror(answer, "failed")

    monkeypatch.setattr(rank_proxy, "_dns_cache", {})
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = "localhost", listener.getsockname()[1]
        (await rank_proxy.connect_by_name(*address))[1].close()
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", failing)
        if answer == socket.EAI_NONAME:
            with pytest.raises(socket.gaierror):
                await rank_proxy.connect_by_name(*address)
        else:
            _, writer = await rank_proxy.connect_by_name(*address)
            assert writer.get_extra_info("peername") == listener.getsockname()
            writer.close()


async def test_slow_lookup_runs_once_and_updates_the_cache(monkeypatch):
    lookups, late = [], asyncio.Event()

    async def slow(*_, **__):
        lookups.append(True)
        await late.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.3", 0))]

    monkeypatch.setattr(rank_proxy, "_dns_cache", {"head": ["127.0.0.2"]})
    monkeypatch.setattr(rank_proxy, "DNS_TIMEOUT_S", 0.01)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", slow)
    assert [await rank_proxy._resolve("head") for _ in range(3)] == [["127.0.0.2"]] * 3
    assert len(lookups) == 1
    late.set()
    await rank_proxy._dns_lookups["head"]
    late.clear()
    assert await rank_proxy._resolve("head") == ["127.0.0.3"]


async def test_silent_address_delays_only_one_connection(monkeypatch):
    called = []

    async def addresses(_name):
        return ["silent", "healthy"]

    async def open_connection(address, _port):
        called.append(address)
        if address == "silent":
            await asyncio.Event().wait()
        return address

    monkeypatch.setattr(rank_proxy, "_resolve", addresses)
    monkeypatch.setattr(rank_proxy, "_failed_at", {})
    monkeypatch.setattr(rank_proxy, "NEXT_ADDRESS_AFTER_S", 0.01)
    monkeypatch.setattr(asyncio, "open_connection", open_connection)
    async with asyncio.timeout(10):
        assert [await rank_proxy.connect_by_name("head", 7700) for _ in range(2)] == ["healthy"] * 2
    assert called == ["silent", "healthy", "healthy"]
