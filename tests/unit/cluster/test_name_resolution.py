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


@pytest.fixture
async def head_port():
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


def record_attempts(monkeypatch, is_silent):
    """Return the addresses of all connection attempts. Those for which `is_silent(attempts)` get no answer."""
    loop, attempts = asyncio.get_running_loop(), []
    connect = loop.sock_connect

    async def sock_connect(sock, address):
        attempts.append(address[0])
        await (asyncio.Event().wait() if is_silent(attempts) else connect(sock, address))

    monkeypatch.setattr(loop, "sock_connect", sock_connect)
    monkeypatch.setattr(rank_proxy, "_failed_at", {})
    return attempts


async def test_silent_address_delays_only_one_connection(monkeypatch, head_port):
    async def addresses(_name):
        return ["127.0.0.2", "127.0.0.1"]

    attempts = record_attempts(monkeypatch, lambda attempts: attempts[-1] == "127.0.0.2")
    monkeypatch.setattr(rank_proxy, "_resolve", addresses)
    monkeypatch.setattr(rank_proxy, "NEXT_ADDRESS_AFTER_S", 0.01)
    monkeypatch.setattr(rank_proxy, "NEXT_ATTEMPT_AFTER_S", 60)
    async with asyncio.timeout(10):
        for _ in range(2):
            (await rank_proxy.connect_by_name("head", head_port))[1].close()
    assert attempts == ["127.0.0.2", "127.0.0.1", "127.0.0.1"]


async def test_attempts_that_a_service_routes_to_a_dead_head_are_not_awaited(monkeypatch, head_port):
    record_attempts(monkeypatch, lambda attempts: len(attempts) <= 2)
    async with asyncio.timeout(10):
        _, writer = await rank_proxy.connect_by_name("127.0.0.1", head_port)
    assert writer.get_extra_info("peername") == ("127.0.0.1", head_port)
    writer.close()
