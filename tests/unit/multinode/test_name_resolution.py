"""A host is reached by the address that its name had last, for as long as no name server says otherwise."""

import asyncio
import socket

import pytest

from elastic_daemon.multinode import rank_proxy


@pytest.mark.parametrize("answer", [None, socket.EAI_AGAIN, socket.EAI_NONAME], ids=["none", "later", "no such name"])
async def test_the_name_server_fails_after_the_first_connection(monkeypatch, answer):
    async def failing(*_, **__):
        if answer is None:
            await asyncio.Event().wait()
        raise socket.gaierror(answer, "failed")

    monkeypatch.setattr(rank_proxy, "_dns_cache", {})
    with socket.create_server(("127.0.0.1", 0)) as listener:
        place = "localhost", listener.getsockname()[1]
        (await rank_proxy.connect_by_name(*place))[1].close()
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", failing)
        if answer == socket.EAI_NONAME:
            with pytest.raises(socket.gaierror):
                await rank_proxy.connect_by_name(*place)
        else:
            _, writer = await rank_proxy.connect_by_name(*place)
            assert writer.get_extra_info("peername") == listener.getsockname()
            writer.close()


async def test_a_slow_one_is_asked_once_and_its_answer_counts(monkeypatch):
    asked, late = [], asyncio.Event()

    async def slow(*_, **__):
        asked.append(True)
        await late.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.3", 0))]

    monkeypatch.setattr(rank_proxy, "_dns_cache", {"first": ["127.0.0.2"]})
    monkeypatch.setattr(rank_proxy, "DNS_TIMEOUT_S", 0.01)
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", slow)
    assert [await rank_proxy._resolve("first") for _ in range(3)] == [["127.0.0.2"]] * 3
    assert len(asked) == 1
    late.set()
    await rank_proxy._dns_lookups["first"]
    late.clear()
    assert await rank_proxy._resolve("first") == ["127.0.0.3"]


async def test_a_silent_address_holds_up_one_connection_only(monkeypatch):
    called = []

    async def addresses(_name):
        return ["silent", "sound"]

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
        assert [await rank_proxy.connect_by_name("first", 7700) for _ in range(2)] == ["sound"] * 2
    assert called == ["silent", "sound", "sound"]
