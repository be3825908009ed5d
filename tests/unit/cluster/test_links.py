"""Connections between nodes: authentication, relaying, and telling a broken link from a clean end."""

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
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from elastic_daemon.cluster.head_monitor import HeadMonitor
from elastic_daemon.cluster.hub import Hub, read_head_file, write_head_file
from elastic_daemon.cluster.rank_proxy import HANDSHAKE_TIMEOUT_MESSAGE, HeadAddress, RankProxy, connect_to_head
from elastic_daemon.cluster.relay import StreamPair, enable_keepalive
from elastic_daemon.controller.nodes.head_failover import HeadInfo
from elastic_daemon.controller.nodes.timeouts import ESSENTIAL_NODE_TIMEOUT_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.node_connections import receive_node_connections
from elastic_daemon.node.runtime.directory import NODES_SOCKET, RuntimeDir
from elastic_daemon.wire.agent_messages import GATEWAY_SERVER_NAME
from elastic_daemon.wire.tls import KEYGEN_COMMAND, load_client_context, load_server_context
from tests.support import tools
from tests.support.certificates import make_hosts_key
from tests.support.documents import ROOT
from tests.support.strangers import connect_as_another_user, is_closed

PAYLOAD_BYTES = 5 << 20
SO_ATTACH_FILTER = 26
HEAD = HeadInfo("first", "lease", 1)


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_hosts_key(tmp_path_factory.mktemp("key") / "hosts.pem")


class Cluster:
    """A head node with an echo server on each socket, and a worker node."""

    def __init__(self, head_dir: Path, worker_dir: Path, key: Path, foreign: Path | None = None) -> None:
        self.head_dir, self.worker_dir = head_dir, RuntimeDir(worker_dir)
        self.worker_dir.initialize()
        self.key, self.foreign = key, foreign or key
        self.writers: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> Cluster:
        (self.head_dir / "scratch").mkdir(parents=True)
        self.echo = await asyncio.start_unix_server(self._echo, str(self.head_dir / "input.sock"))
        store = await asyncio.start_server(self._echo, "127.0.0.1", 0)
        self._servers = self.echo, store
        self.store = store.sockets[0].getsockname()
        write_head_file(self.head_dir / "scratch", ("of.the.last.supervisor", 65535), HEAD)
        write_head_file(self.head_dir / "scratch", self.store, HEAD)
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        self.hub = asyncio.create_task(Hub(self.head_dir, load_server_context(self.key)).serve(listener))
        self.proxy = RankProxy(HeadAddress("127.0.0.1", port), load_client_context(self.foreign))
        self.proxy.follow(HEAD.id, "127.0.0.1")
        self.proxy.admit_ranks(HEAD.id)
        self.address = "127.0.0.1", port
        await self.proxy.open(self.worker_dir)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.proxy.close()
        self.hub.cancel()
        for closable in (*self._servers, *self.writers):
            closable.close()
        self.worker_dir.close()

    async def _echo(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        while chunk := await reader.read(1 << 16):
            writer.write(chunk)
            await writer.drain()
        writer.close()


async def test_data_is_relayed_between_nodes(tmp_path: Path, socket_dir: Path, key: Path) -> None:
    payload = bytes(range(256)) * (PAYLOAD_BYTES // 256)
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(payload)
        assert await reader.readexactly(len(payload)) == payload
        _, store = await asyncio.open_connection(cluster.proxy.store_host, cluster.proxy.store_port)
        store.close()
        writer.close()


async def test_rank_is_stranded_if_only_its_own_address_is_gone(socket_dir: Path, key: Path, monkeypatch) -> None:
    sources = iter(("127.0.0.2", "127.0.0.3"))
    monkeypatch.setattr(
        "elastic_daemon.cluster.rank_proxy.connect_by_name",
        lambda *head: asyncio.open_connection(*head, local_addr=(next(sources), 0)),
    )
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        with contextlib.closing(await asyncio.start_unix_server(cluster._echo, str(socket_dir / "a" / "control.sock"))):
            for endpoint in ("control", "input"):  # the agent's connection, and a rank's
                reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / f"{endpoint}.sock"))
                cluster.writers.append(writer)
                writer.write(b"x")
                await reader.readexactly(1)
        assert cluster.proxy.has_stranded_ranks({"127.0.0.2"})
        assert not cluster.proxy.has_stranded_ranks({"127.0.0.2", "127.0.0.3"})
        assert not cluster.proxy.has_stranded_ranks(set()), "the head notices that, and the addresses may return"


async def test_worker_node_relays_only_its_own_user_to_the_store(socket_dir: Path, key: Path) -> None:
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        address = cluster.proxy.store_host, cluster.proxy.store_port
        with connect_as_another_user(address) as stranger:
            stranger.sendall(b"x")
            assert await asyncio.to_thread(is_closed, stranger)
        assert not cluster.writers
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"x")
        assert await reader.readexactly(1) == b"x"
        writer.close()


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01"])
async def test_strangers_displace_each_other_at_the_hub(socket_dir: Path, key: Path, monkeypatch, sent) -> None:
    monkeypatch.setattr("elastic_daemon.cluster.hub.MAX_UNKNOWN_PEERS", 4)
    monkeypatch.setattr("elastic_daemon.cluster.hub.OPEN_TIMEOUT_S", 600)
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        with contextlib.ExitStack() as opened:
            strangers = [opened.enter_context(socket.create_connection(cluster.proxy._address)) for _ in range(20)]
            for stranger in strangers:
                stranger.sendall(sent)
            assert await asyncio.to_thread(lambda: all(map(is_closed, strangers[:10])))
            assert await cluster.proxy.probe() == (HEAD, "127.0.0.1")


async def test_store_is_reachable_after_the_runtime_directory_was_removed(socket_dir: Path) -> None:
    """Otherwise no rank of a worker node could rejoin."""
    with contextlib.closing(RuntimeDir(socket_dir / "a")) as runtime:
        runtime.initialize()
        for removed in (True, False):  # the second store is the next supervisor's
            with socket.create_server(("127.0.0.1", 0)) as store:
                write_head_file(runtime.scratch, store.getsockname(), HEAD)
                runtime.check()
                if removed:
                    shutil.rmtree(runtime.path)
                    assert runtime.check()
                assert read_head_file(runtime.stable_path / "scratch") == (store.getsockname(), HEAD)


async def test_clean_close_is_not_a_broken_link(socket_dir: Path, key: Path) -> None:
    """When the front end is replaced, ranks reconnect by themselves and must not be killed."""
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(b"?")
        assert await reader.readexactly(1) == b"?"
        cluster.writers[0].close()
        assert await reader.read() == b""
        assert not cluster.proxy.cut_off
        writer.close()


async def open_and_echo(socket_dir: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
    writer.write(b"?")
    assert await reader.readexactly(1) == b"?"
    return reader, writer


async def break_link(cluster: Cluster, socket_dir: Path) -> None:
    reader, writer = await open_and_echo(socket_dir)
    for task in asyncio.all_tasks():  # like killing the hub: no end-of-stream frame is sent
        if getattr(task.get_coro(), "__qualname__", "") == "Hub._on_connection":
            task.cancel()
    async with asyncio.timeout(5):
        assert await reader.read() == b""
        while not cluster.proxy.cut_off:
            await asyncio.sleep(0.01)
    writer.close()


async def test_rank_with_a_broken_link_reconnects_only_when_its_head_knows(socket_dir: Path, key: Path) -> None:
    """It must not reconnect meanwhile, or the front end would skip the lost tokens."""
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        await break_link(cluster, socket_dir)
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        assert await reader.read() == b""
        writer.close()
        noticed = asyncio.Event()
        monitor = asyncio.create_task(HeadMonitor(cluster.proxy, noticed.set).run())
        await asyncio.wait_for(noticed.wait(), 10)
        monitor.cancel()
        cluster.proxy.reconnect_ranks()
        (await open_and_echo(socket_dir))[1].close()


async def test_rank_with_a_broken_link_reaches_the_next_head_once_admitted(socket_dir: Path, key: Path) -> None:
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        await break_link(cluster, socket_dir)
        write_head_file(cluster.head_dir / "scratch", cluster.store, second := HeadInfo("second", "lease", 2))
        assert await cluster.proxy.probe() == (second, "127.0.0.1")
        cluster.proxy.follow(second.id, "127.0.0.1")
        cluster.proxy.admit_ranks(HEAD.id)  # a late join of the previous head
        held = asyncio.create_task(open_and_echo(socket_dir))
        assert not (await asyncio.wait([held], timeout=0.2))[0]
        cluster.proxy.admit_ranks(second.id)
        (await asyncio.wait_for(held, 10))[1].close()


async def test_what_a_dead_rank_has_sent_does_not_reach_the_next_head(socket_dir: Path, key: Path) -> None:
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        write_head_file(cluster.head_dir / "scratch", cluster.store, second := HeadInfo("second", "lease", 2))
        cluster.proxy.follow(second.id, "127.0.0.1")
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        writer.write(b"hello")
        closed = asyncio.create_task(reader.read())
        assert not (await asyncio.wait([closed], timeout=0.2))[0]
        cluster.proxy.drop_waiting()
        cluster.proxy.admit_ranks(second.id)
        assert await asyncio.wait_for(closed, 10) == b"" and not cluster.writers
        writer.close()
        (await open_and_echo(socket_dir))[1].close()


async def test_ranks_reach_only_the_followed_head(socket_dir: Path, key: Path) -> None:
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        established, writer = await open_and_echo(socket_dir)
        cluster.proxy.follow("second", "127.0.0.1")  # the address still leads to the first one
        cluster.proxy.admit_ranks("second")
        new, new_writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        assert (await established.read(), await new.read()) == (b"", b"")
        assert len(cluster.writers) == 1 and not cluster.proxy.cut_off
        writer.close()
        new_writer.close()


async def test_dropped_packets_raise_the_unacked_time(socket_dir: Path, key: Path) -> None:
    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        (socket_dir / "a" / "control.sock").symlink_to("input.sock")
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "control.sock"))
        writer.write(b"?")
        await reader.readexactly(1)
        assert cluster.proxy.unacked_s == 0
        drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0
        cluster.proxy._control_socket.setsockopt(
            socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all))
        )
        writer.write(b"?")
        async with asyncio.timeout(10):
            while cluster.proxy.unacked_s < 0.1:
                await asyncio.sleep(0.01)
        writer.close()


async def test_handshake_timeout_differs_from_connect_timeout(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elastic_daemon.cluster.rank_proxy.CONNECT_TIMEOUT_S", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        head = HeadAddress(*silent.getsockname())
        with pytest.raises(ConnectionRefusedError) as unconnected:
            await connect_to_head(head, load_client_context(key), "control")
        connected = AsyncMock(return_value=await asyncio.open_connection(*head))
        monkeypatch.setattr("elastic_daemon.cluster.rank_proxy.connect_by_name", connected)
        with pytest.raises(ConnectionRefusedError) as unanswered:
            await connect_to_head(head, load_client_context(key), "control")
    assert isinstance(unconnected.value.__cause__, TimeoutError)
    assert str(unconnected.value) != str(unanswered.value) == HANDSHAKE_TIMEOUT_MESSAGE


async def test_foreign_key_is_rejected(tmp_path: Path, socket_dir: Path, key: Path) -> None:
    foreign = make_hosts_key(tmp_path / "foreign.pem")
    async with Cluster(socket_dir / "a", socket_dir / "b", key, foreign) as cluster:
        reader, writer = await asyncio.open_unix_connection(str(socket_dir / "b" / "input.sock"))
        assert await reader.read() == b""
        assert cluster.proxy.last_error
        assert not cluster.writers
        writer.close()


async def test_hub_passes_a_gateways_socket_to_the_front_end(socket_dir: Path, key: Path) -> None:
    async def serve(connection: socket.socket) -> None:
        await cluster._echo(*await StreamPair.from_accepted(connection, load_server_context(key)))

    async with Cluster(socket_dir / "a", socket_dir / "b", key) as cluster:
        connect = partial(
            asyncio.open_connection, *cluster.address, ssl=load_client_context(key), server_hostname=GATEWAY_SERVER_NAME
        )
        with pytest.raises(ConnectionError):  # there is no front end
            await connect()
        frontend = asyncio.create_task(receive_node_connections(str(cluster.head_dir / NODES_SOCKET), serve))
        await asyncio.sleep(0)
        reader, writer = await connect()
        cluster.hub.cancel()
        writer.write(b"?")
        assert await reader.readexactly(1) == b"?", "the hub is no longer involved"
        writer.close()
        frontend.cancel()


def test_unusable_key_is_refused_with_a_fix(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="openssl req"):
        load_server_context(tmp_path / "missing.pem")
    invalid = tmp_path / "nonsense.pem"
    invalid.write_text("no key")
    invalid.chmod(0o600)
    with pytest.raises(ConfigError, match="--hosts-key") as raised:
        load_client_context(invalid)
    assert isinstance(raised.value.__cause__, ssl.SSLError)
    invalid.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_client_context(invalid)


@pytest.mark.long
def test_documented_command_creates_a_key(tmp_path: Path) -> None:
    tools.require("openssl")
    documented = (ROOT / "docs" / "hosts.md").read_text().replace("\\\n  ", "")
    assert KEYGEN_COMMAND in documented
    subprocess.run(KEYGEN_COMMAND, shell=True, check=True, cwd=tmp_path, capture_output=True)
    assert load_client_context(tmp_path / "hosts.pem").get_ca_certs()


def test_minimum_tls_version(key: Path) -> None:
    assert load_server_context(key).minimum_version is ssl.TLSVersion.TLSv1_3


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create a file that root owns")
def test_group_may_read_a_key_that_root_owns(key: Path, tmp_path: Path) -> None:
    """A service or pod needs that. On a file of the daemon's own user, it would be a mistake."""
    (shared := tmp_path / "hosts.pem").write_bytes(key.read_bytes())
    shared.chmod(0o440)
    load_client_context(shared)
    os.chown(shared, 10001, -1)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_client_context(shared)


def test_keepalive_outlasts_the_wait_for_an_essential_node() -> None:
    """The kernel counts from the last packet, and only sends probes once the connection has been idle for a while."""
    with socket.socket() as sock:
        enable_keepalive(SimpleNamespace(get_extra_info=lambda _: sock))
        idle_s = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        probes_s = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)
        gone_s = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) / 1000
    assert gone_s - idle_s - probes_s > ESSENTIAL_NODE_TIMEOUT_S
