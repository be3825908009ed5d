"""A real gateway in front of scripted daemons."""

import asyncio
import contextlib
import os
import signal
import ssl
from pathlib import Path

import httpx
import pytest

from bench.lib.process_stats import children, process_titles
from elastic_daemon.wire.tunnel import Frame, ServerState
from tests.support.certificates import write_self_signed
from tests.support.gateway import Gateway
from tests.unit.cli.command_line import run
from tests.unit.gateway.scripted_daemon import ScriptedDaemon

pytestmark = pytest.mark.long

PATIENT = "--silence-timeout", "60"


@contextlib.asynccontextmanager
async def serving(directory, daemons, *flags, verify=False):
    async with contextlib.AsyncExitStack() as stack:
        urls = [(await stack.enter_async_context(daemon)).url for daemon in daemons]
        gateway = stack.enter_context(Gateway(directory, *urls, *PATIENT, *flags))
        await asyncio.to_thread(gateway.wait_until_ready, sum(one.state is ServerState.READY for one in daemons))
        yield (
            gateway,
            await stack.enter_async_context(httpx.AsyncClient(base_url=gateway.url, timeout=60, verify=verify)),
        )


async def open_stream(client, daemon, first="1", **options):
    """Return the daemon's side of a stream whose first event the client has, and the remaining lines."""
    sending = asyncio.create_task(client.send(client.build_request("POST", "/v1/completions", **options), stream=True))
    attempt = await daemon.accept()
    await attempt.emit(first)
    lines = (line async for line in (await sending).aiter_lines() if line and not line.startswith(":"))
    assert await anext(lines) == f"data: {first}"
    return attempt, lines


async def finish(attempt, lines):
    await attempt.emit("last")
    await attempt.send(Frame.END)
    assert [line async for line in lines] == ["data: last"]


def find_workers(gateway):
    return {pid for pid, title in process_titles(children(gateway.process.pid)).items() if "gateway worker" in title}


async def count(gateway, name, **labels):
    return await asyncio.to_thread(gateway.count, name, **labels)


async def test_keys_and_bodies_pass_through_and_neither_vllm_nor_torch_is_loaded(tmp_path):
    async with serving(tmp_path, [daemon := ScriptedDaemon()]) as (gateway, client):
        attempt, lines = await open_stream(
            client, daemon, content=b"x" * (3 << 20), headers={"Authorization": "Bearer k"}
        )
        assert attempt.body == b"x" * (3 << 20) and attempt.request.headers["Authorization"] == "Bearer k"
        await finish(attempt, lines)
        [worker] = find_workers(gateway)
        assert not [name for name in ("/torch/", "/vllm/") if name in Path(f"/proc/{worker}/maps").read_text()]


async def test_a_client_that_leaves_ends_its_request(tmp_path):
    async with serving(tmp_path, [daemon := ScriptedDaemon()]) as (gateway, client):
        attempt, _ = await open_stream(client, daemon)
        await client.aclose()
        await attempt.closed.wait()
        assert await count(gateway, "requests_moved_total") == 0


async def test_a_stream_leaves_a_silent_daemon(tmp_path):
    async with serving(tmp_path, [daemon := ScriptedDaemon()], "--silence-timeout", "2") as (gateway, client):
        _, lines = await open_stream(client, daemon)
        await finish(await daemon.accept(), lines)
        assert await count(gateway, "requests_moved_total", reason="silent") == 1


@pytest.mark.parametrize(("weights", "moves"), [("w", True), ("other", False)])
async def test_a_stopping_daemon_hands_over_only_to_the_same_weights(tmp_path, weights, moves):
    old, new = ScriptedDaemon(), ScriptedDaemon(weights)
    new.state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [old, new]) as (gateway, client):
        attempt, lines = await open_stream(client, old)
        new.state = ServerState.READY
        await asyncio.to_thread(gateway.wait_until_ready, 2)
        old.state = ServerState.STOPPING
        await attempt.send(Frame.STATE, bytes([old.state]))
        await finish(await new.accept() if moves else attempt, lines)
        assert await count(gateway, "requests_moved_total", reason="stopping") == moves


async def test_a_stream_never_continues_on_other_weights(tmp_path):
    old, new = ScriptedDaemon(), ScriptedDaemon("other")
    new.state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [old, new], "--hold-timeout", "2") as (gateway, client):
        attempt, lines = await open_stream(client, old)
        old.state, new.state = new.state, old.state
        attempt.die()
        assert await anext(lines) == "event: error"
        assert new.attempts.empty() and await count(gateway, "requests_lost_total", reason="no_upstream") == 1


async def test_memory_is_bounded(tmp_path):
    limits = "--max-body-size", "100000", "--max-memory", "200000"
    async with serving(tmp_path, [daemon := ScriptedDaemon()], *limits) as (gateway, client):
        assert (await client.post("/v1/completions", content=b"x" * 100_001)).status_code == 413
        large, large_lines = await open_stream(client, daemon, "x" * 200_000, content=b"x" * 100_000)
        assert (await client.post("/v1/completions", content=b"x" * 100_000)).status_code == 503
        small, small_lines = await open_stream(client, daemon)
        large.die()
        small.die()
        assert await anext(large_lines) == "event: error"
        await finish(await daemon.accept(), small_lines)
        assert await count(gateway, "requests_lost_total", reason="memory") == 1


@pytest.mark.parametrize("finishes", [True, False])
async def test_sigterm_drains(tmp_path, finishes):
    async with serving(
        tmp_path, [daemon := ScriptedDaemon()], "--shutdown-timeout", "60" if finishes else "1"
    ) as running:
        gateway, client = running
        attempt, lines = await open_stream(client, daemon)
        gateway.process.terminate()
        await asyncio.to_thread(gateway.wait_for, lambda: "gateway_stopping" in gateway.log)
        if finishes:
            await finish(attempt, lines)
        else:
            assert await anext(lines) == "event: error"
        assert await asyncio.to_thread(gateway.process.wait, 30) == 0


async def test_a_killed_worker_is_replaced_and_its_counts_are_kept(tmp_path):
    async with serving(tmp_path, [daemon := ScriptedDaemon()], "--workers", "2") as (gateway, client):
        await finish(*await open_stream(client, daemon))
        old = find_workers(gateway)
        for pid in old:
            os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(gateway.wait_for, lambda: len(find_workers(gateway) - old) == 2)
        assert await count(gateway, "requests_total") == 1


async def test_tls_on_both_sides(tmp_path):
    certificate, key = map(str, write_self_signed(tmp_path))
    (server := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate, key)
    flags = "--ssl-certfile", certificate, "--ssl-keyfile", key, "--cacert", certificate
    async with serving(tmp_path, [daemon := ScriptedDaemon(tls=server)], *flags) as (gateway, client):
        assert gateway.url.startswith("https:")
        await finish(*await open_stream(client, daemon))
        with Gateway(tmp_path, daemon.url) as doubting:
            await asyncio.to_thread(doubting.wait_for, lambda: "CERTIFICATE_VERIFY_FAILED" in doubting.log)


async def test_a_renewed_certificate_takes_effect(tmp_path):
    def is_served(certificate):
        return ssl.get_server_certificate(("127.0.0.1", client.base_url.port)) == certificate.read_text()

    certificate, key = write_self_signed(tmp_path)
    flags = "--ssl-certfile", str(certificate), "--ssl-keyfile", str(key)
    async with serving(tmp_path, [ScriptedDaemon()], *flags) as (gateway, client):
        assert is_served(certificate)
        write_self_signed(tmp_path)
        await asyncio.to_thread(gateway.wait_for, lambda: is_served(certificate))


async def test_another_key_is_named_as_the_cause(tmp_path):
    async with ScriptedDaemon() as daemon:
        with Gateway(tmp_path, daemon.url, key="another-secret-for-the-gateway-tests") as gateway:
            await asyncio.to_thread(gateway.wait_for, lambda: "--gateway-key" in gateway.log)
            assert [gateway.get(path).status_code for path in ("/livez", "/readyz")] == [200, 503]


@pytest.mark.parametrize(
    ("url", "key", "named"),
    [
        ("127.0.0.1:8000", "k" * 32, "127.0.0.1:8000"),
        ("http://127.0.0.1:8000/v1", "k" * 32, "host and port"),
        ("http://127.0.0.1:8000", "", "--gateway-key"),
        ("http://127.0.0.1:8000", "k" * 32 + "\n" + "j" * 32, "--gateway-key"),
    ],
)
def test_bad_arguments_are_refused(tmp_path, capsys, monkeypatch, url, key, named):
    monkeypatch.setattr("elastic_daemon.cli.commands.gateway.reserve_title_space", lambda: None)
    (tmp_path / "key").write_text(key)
    assert run("gateway", url, "--gateway-key", str(tmp_path / "key")) == 2
    assert named in capsys.readouterr().err
