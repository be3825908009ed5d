"""Connections between hosts: who may make one, what goes through it, and how one that breaks is told from an end."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import shutil
import socket
import ssl
import struct
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import structlog

from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.commands import agent
from elastic_daemon.errors import ConfigError
from elastic_daemon.multinode import client_proxy
from elastic_daemon.multinode.client_proxy import ClientPorts
from elastic_daemon.multinode.hub import Hub, local_client_address, write_store_address
from elastic_daemon.multinode.network import find_interface, get_source_address
from elastic_daemon.multinode.rank_proxy import HeadAddress, RankProxy, connect_to_head
from elastic_daemon.multinode.relay import IDLE_AFTER_S, StreamPair, enable_keepalive
from elastic_daemon.multinode.tls import KEYGEN_COMMAND, load_client_context, load_server_context
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.supervisor.nodes import ESSENTIAL_NODE_TIMEOUT_S
from tests.support import tools
from tests.support.certificates import make_hosts_key
from tests.support.documents import ROOT
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

MEGABYTES = 5 << 20
SO_ATTACH_FILTER = 26


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_hosts_key(tmp_path_factory.mktemp("key") / "hosts.pem")


class World:
    """A first host with an echo at each of its sockets, and another host."""

    def __init__(self, first: Path, other: Path, key: Path, foreign: Path | None = None) -> None:
        self.first, self.other = first, RuntimeDir(other)
        self.other.initialize()
        self.key, self.foreign = key, foreign or key
        self.broken: list[int] = []
        self.writers: list[asyncio.StreamWriter] = []
        self.public = "0.0.0.0", 0

    async def __aenter__(self) -> World:
        (self.first / "scratch").mkdir(parents=True)
        self.echo = await asyncio.start_unix_server(self._echo, str(self.first / "input.sock"))
        store = await asyncio.start_server(self._echo, "127.0.0.1", 0)
        for_clients = await asyncio.start_server(self._echo, self.public[0], 0)
        self.public = for_clients.sockets[0].getsockname()
        write_store_address(self.first / "scratch", ("of.the.last.supervisor", 65535))
        write_store_address(self.first / "scratch", store.sockets[0].getsockname())
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        self.hub = asyncio.create_task(Hub(self.first, load_server_context(self.key), self.public).serve(listener))
        self.gates = RankProxy(HeadAddress("127.0.0.1", port), load_client_context(self.foreign), self.broken.append)
        self.reach_clients = partial(
            connect_to_head, HeadAddress("127.0.0.1", port), load_client_context(self.foreign), "clients"
        )
        await self.gates.open(self.other)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.gates.close()
        self.hub.cancel()
        self.other.close()

    async def _echo(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        while chunk := await reader.read(1 << 16):
            writer.write(chunk)
            await writer.drain()
        writer.close()


async def test_what_is_said_on_one_host_arrives_on_the_other(tmp_path: Path, socket_dir: Path, key: Path) -> None:
    said = bytes(range(256)) * (MEGABYTES // 256)
    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(said)
        assert await reader.readexactly(len(said)) == said
        _, store = await asyncio.open_connection(world.gates.store_host, world.gates.store_port)
        store.close()
        writer.close()


async def test_the_store_is_found_after_the_runtime_directory_was_removed(socket_dir: Path, key: Path) -> None:
    """Or no rank of a further host could join again."""
    with contextlib.closing(RuntimeDir(socket_dir / "a")) as runtime:
        runtime.initialize()
        hub = Hub(runtime.stable_path, load_server_context(key), ("0.0.0.0", 0))
        for removed in (True, False):  # the second one is that of the next supervisor
            with socket.create_server(("127.0.0.1", 0)) as store:
                write_store_address(runtime.scratch, store.getsockname())
                runtime.check()
                if removed:
                    shutil.rmtree(runtime.path)
                    assert runtime.check()
                with contextlib.closing(await hub._connect_endpoint("store")) as reached:
                    assert reached.writer.get_extra_info("peername") == store.getsockname()


async def test_an_end_is_no_break(socket_dir: Path, key: Path) -> None:
    """The front end ends and another comes: ranks connect again by themselves, and stay."""
    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(b"?")
        assert await reader.readexactly(1) == b"?"
        world.writers[0].close()
        assert await reader.read() == b""
        assert not world.broken
        writer.close()


async def test_a_break_names_the_process_that_lost_something(socket_dir: Path, key: Path) -> None:
    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(b"?")
        await reader.readexactly(1)
        for task in asyncio.all_tasks():  # as if it were killed: connections end without a word
            if getattr(task.get_coro(), "__qualname__", "") == "Hub._on_connection":
                task.cancel()
        async with asyncio.timeout(5):
            assert await reader.read() == b""
            while not world.broken:
                await asyncio.sleep(0.01)
        writer.close()


async def test_a_first_host_that_hears_nothing_leaves_an_agent_unanswered(socket_dir: Path, key: Path) -> None:
    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        (socket_dir / "a" / "control.sock").symlink_to("input.sock")
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "control.sock"))
        writer.write(b"?")
        await reader.readexactly(1)
        assert world.gates.unacked_s == 0
        drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0
        world.gates._control_socket.setsockopt(
            socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all))
        )
        writer.write(b"?")
        async with asyncio.timeout(10):
            while world.gates.unacked_s < 0.1:
                await asyncio.sleep(0.01)
        writer.close()


async def test_a_first_host_that_is_reached_and_too_slow_is_told_from_one_that_is_not_there(
    key: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elastic_daemon.multinode.rank_proxy.CONNECT_TIMEOUT_S", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        first = HeadAddress(*silent.getsockname())
        with pytest.raises(OSError, match=r"^no answer$"):
            await connect_to_head(first, load_client_context(key), "control")
        connected = AsyncMock(return_value=await asyncio.open_connection(*first))
        monkeypatch.setattr("elastic_daemon.multinode.rank_proxy.connect_by_name", connected)
        with pytest.raises(OSError, match=r"connected, but .* round trip"):
            await connect_to_head(first, load_client_context(key), "control")


async def test_nobody_else_gets_in(tmp_path: Path, socket_dir: Path, key: Path) -> None:
    foreign = make_hosts_key(tmp_path / "foreign.pem")
    async with World(socket_dir / "a", socket_dir / "b", key, foreign) as world:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        assert await reader.read() == b""
        assert world.gates.last_error
        assert not world.writers
        writer.close()


@pytest.fixture
def for_clients() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with bind_listener("127.0.0.1", port, listen=False) as bound:
        yield bound


async def test_clients_come_in_on_another_host_while_the_first_is_there(
    socket_dir: Path, key: Path, for_clients: socket.socket
) -> None:
    async def ask() -> StreamPair:
        client = StreamPair(*await asyncio.open_connection(*for_clients.getsockname()))
        client.writer.write(b"?")
        assert await client.reader.readexactly(1) == b"?"
        return client

    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        ports = ClientPorts((for_clients,), world.reach_clients, 60)
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                await ask()
            await asyncio.gather(ports.open(), ports.open())
            client = await ask()
            ports.stop_listening()
        with pytest.raises(ConnectionRefusedError):
            await ask()
        client.writer.write(b"!")
        assert await client.reader.readexactly(1) == b"!", "who is in stays"
        began = time.monotonic()
        await ports.close()
        assert IDLE_AFTER_S / 2 < time.monotonic() - began < 30, "an idle connection is not waited for"
        assert await client.reader.read() == b""
        client.close()


async def test_clients_of_other_hosts_are_not_taken_for_users_of_the_first(
    socket_dir: Path, key: Path, for_clients: socket.socket
) -> None:
    assert local_client_address(("10.0.0.1", 80)) == ("10.0.0.1", 80)
    assert local_client_address(("::", 80)) == ("::1", 80)
    world = World(socket_dir / "a", socket_dir / "b", key)
    world.public = "127.0.0.1", 0
    async with world:
        ports = ClientPorts((for_clients,), world.reach_clients)
        with structlog.testing.capture_logs() as logs:
            opening = asyncio.create_task(ports.open())
            async with asyncio.timeout(30):
                while not logs:
                    await asyncio.sleep(0.01)
        assert [line["event"] for line in logs] == ["clients_refused"]
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*for_clients.getsockname())
        assert not world.writers
        await ports.close()
        await opening


async def test_ports_are_opened_when_a_trouble_has_passed(
    socket_dir: Path, key: Path, for_clients: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_proxy, "RETRY_BACKOFF_S", (0.001, 0.01))
    troubles = [ConnectionRefusedError("no answer")] * 3

    async def reach_at_last() -> StreamPair:
        if troubles:
            raise troubles.pop()
        return await world.reach_clients()

    async with World(socket_dir / "a", socket_dir / "b", key) as world:
        ports = ClientPorts((for_clients,), reach_at_last)
        with structlog.testing.capture_logs() as logs:
            await ports.open()
        ports.cancel_open()
        socket.create_connection(for_clients.getsockname()).close()
        assert [line["event"] for line in logs] == ["clients_refused", "clients_admitted"]
        await ports.close()


async def test_a_port_that_was_taken_meanwhile_is_waited_for(
    for_clients: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An error would end the agent, and its ranks."""
    monkeypatch.setattr(client_proxy, "RETRY_BACKOFF_S", (0.001, 0.01))
    ports = ClientPorts((for_clients,), AsyncMock(return_value=Mock()))
    await ports.open()
    ports.stop_listening()
    with structlog.testing.capture_logs() as logs:
        async with asyncio.timeout(30):
            with socket.create_server(for_clients.getsockname()):
                opening = asyncio.create_task(ports.open())
                while not logs and not opening.done():
                    await asyncio.sleep(0.01)
            await opening
    socket.create_connection(for_clients.getsockname()).close()
    assert [line["event"] for line in logs] == ["clients_refused", "clients_admitted"]
    assert "in use" in logs[0]["reason"]
    await ports.close()


@pytest.mark.parametrize("end", [ClientPorts.cancel_open, ClientPorts.stop_listening])
async def test_ports_are_not_tried_for_a_host_that_has_left(for_clients: socket.socket, end) -> None:
    tried = asyncio.Event()

    async def reach_nobody() -> StreamPair:
        tried.set()
        raise ConnectionRefusedError("no answer")

    ports = ClientPorts((for_clients,), reach_nobody)
    async with asyncio.timeout(30):
        for _ in range(2):  # it joins again
            tried.clear()
            opening = asyncio.create_task(ports.open())
            await tried.wait()
            end(ports)
            await opening
    await ports.close()


def test_a_key_that_cannot_be_used_is_refused_with_the_way_out(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="openssl req"):
        load_server_context(tmp_path / "missing.pem")
    nonsense = tmp_path / "nonsense.pem"
    nonsense.write_text("no key")
    nonsense.chmod(0o600)
    with pytest.raises(ConfigError, match="no private key"):
        load_client_context(nonsense)
    nonsense.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_client_context(nonsense)


def test_the_documented_command_makes_a_key(tmp_path: Path) -> None:
    tools.require("openssl")
    documented = (ROOT / "docs" / "hosts.md").read_text().replace("\\\n  ", "")
    assert KEYGEN_COMMAND in documented
    subprocess.run(KEYGEN_COMMAND, shell=True, check=True, cwd=tmp_path, capture_output=True)
    assert load_client_context(tmp_path / "hosts.pem").get_ca_certs()


def test_the_interface_is_found_by_its_address() -> None:
    assert find_interface("127.0.0.1") == "lo"
    assert get_source_address("127.0.0.1", 1) == "127.0.0.1"
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1"):
        find_interface("192.0.2.1")


def test_older_protocols_are_refused(key: Path) -> None:
    assert load_server_context(key).minimum_version is ssl.TLSVersion.TLSv1_3


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a file of root's")
def test_root_may_let_a_group_read_the_key(key: Path, tmp_path: Path) -> None:
    """That of a service, or of a pod. The daemon's own file would be open by mistake."""
    (shared := tmp_path / "hosts.pem").write_bytes(key.read_bytes())
    shared.chmod(0o440)
    load_client_context(shared)
    os.chown(shared, 10001, -1)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_client_context(shared)


def test_an_agent_waits_for_a_name_but_not_for_an_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """In Kubernetes the name of the first host comes with it."""
    answers = iter([socket.gaierror(socket.EAI_AGAIN, "not yet"), socket.gaierror(socket.EAI_AGAIN, "not yet")])

    def towards(_address: str, _port: int) -> str:
        if (error := next(answers, None)) is not None:
            raise error
        return "10.0.0.2"

    monkeypatch.setattr(agent, "get_source_address", towards)
    monkeypatch.setattr(agent, "RESOLVE_RETRY_S", 0.0)
    monkeypatch.setattr(agent.signal, "signal", lambda *_: None)
    told: list[dict[str, object]] = []
    notifier = SystemdNotifier(NotifyConfig("/nowhere"), lambda **fields: told.append(fields))
    assert agent._wait_for_local_address(HeadAddress("elastic-0.elastic", 7700), notifier) == "10.0.0.2"
    assert told[0]["STATUS"] == "waiting for the first host (elastic-0.elastic: not yet)"
    answers = iter([socket.gaierror(socket.EAI_NONAME, "no such address")])
    with pytest.raises(ConfigError, match=r"10\.0\.0\.300:7700: no such address"):
        agent._wait_for_local_address(HeadAddress("10.0.0.300", 7700), notifier)


def test_an_idle_connection_outlasts_the_wait_for_a_host() -> None:
    """The kernel counts from the last packet, and sends none before the connection has been idle for a while."""
    with socket.socket() as link:
        enable_keepalive(SimpleNamespace(get_extra_info=lambda _: link))
        idle_s = link.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        probes_s = link.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)
        gone_s = link.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) / 1000
    assert gone_s - idle_s - probes_s > ESSENTIAL_NODE_TIMEOUT_S
