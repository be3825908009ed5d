"""A real gateway in front of scripted daemons."""

import asyncio
import contextlib
import json
import os
import signal
import ssl
from pathlib import Path

import httpx
import psutil
import pytest

from bench.lib.process_stats import children, process_titles
from elastic_daemon.wire.tunnel import Frame, Progress, ServerState
from tests.support.certificates import write_self_signed
from tests.support.gateway import Gateway
from tests.unit.cli.command_line import run
from tests.unit.gateway.scripted_daemon import ScriptedDaemon

pytestmark = pytest.mark.long


def is_error(line):
    return "error" in json.loads(line.removeprefix("data: "))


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


async def begin_rollout(gateway, attempt, old, new):
    new.state = ServerState.READY
    await asyncio.to_thread(gateway.wait_until_ready, 2)
    old.state = ServerState.STOPPING
    await attempt.send(Frame.STATE, Progress(old.state).encode())


@pytest.mark.parametrize(("weights", "moves"), [("w", True), ("other", False)])
async def test_a_stopping_daemon_hands_over_only_to_the_same_weights(tmp_path, weights, moves):
    old, new = ScriptedDaemon(), ScriptedDaemon(weights)
    new.state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [old, new]) as (gateway, client):
        attempt, lines = await open_stream(client, old)
        await begin_rollout(gateway, attempt, old, new)
        await finish(await new.accept() if moves else attempt, lines)
        assert await count(gateway, "requests_moved_total", reason="stopping") == moves


async def test_a_stream_stays_on_a_stopping_daemon_if_the_replay_differs(tmp_path):
    old, new = ScriptedDaemon(), ScriptedDaemon()
    new.state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [old, new]) as (gateway, client):
        attempt, lines = await open_stream(client, old)
        await begin_rollout(gateway, attempt, old, new)
        other = await new.attempts.get()
        await attempt.emit("meanwhile")
        other.journal = b"data: 2\n\n"
        await other.begin()
        assert await anext(lines) == "data: meanwhile"
        await finish(attempt, lines)
        assert await count(gateway, "requests_moved_total") == await count(gateway, "requests_lost_total") == 0


async def test_a_new_stream_that_waits_gets_comments(tmp_path):
    (daemon := ScriptedDaemon()).state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [daemon]) as (_, client):
        async with client.stream("POST", "/v1/completions", json={"stream": True}) as response:
            lines = (line async for line in response.aiter_lines() if line)
            assert (await anext(lines)).startswith(":")
            daemon.state = ServerState.READY
            await finish(await daemon.accept(), (line async for line in lines if line[0] != ":"))


async def test_a_client_that_does_not_read_pauses_its_daemon_and_misses_nothing(tmp_path):
    async with serving(tmp_path, [daemon := ScriptedDaemon()]) as (_, client):
        attempt, lines = await open_stream(client, daemon)
        event, sent = b"data: %b\n\n" % (b"x" * 100_000), 0
        with pytest.raises(TimeoutError):
            while (sent := sent + 1) < 5000:
                await asyncio.wait_for(attempt.send(Frame.DATA, event), 1)
        assert all([await anext(lines) == event.decode().strip() for _ in range(sent)])
        await finish(attempt, lines)


async def test_a_reload_adds_drains_and_removes_daemons(tmp_path):
    file = tmp_path / "upstreams"
    async with ScriptedDaemon() as old, ScriptedDaemon("other") as new:
        file.write_text(f"{old.url}\n")
        with Gateway(tmp_path, "--upstreams", str(file), *PATIENT, "--workers", "2") as gateway:
            async with httpx.AsyncClient(base_url=gateway.url, timeout=60) as client:
                running = await open_stream(client, old)
                file.write_text(f"{old.url} weight=0\n{new.url}\n")
                assert json.loads((await asyncio.to_thread(gateway.reload)).stdout)["applied"] == ["upstreams"]
                await finish(*await open_stream(client, new))
                file.write_text(f"{new.url} wait=1\n")
                assert (await asyncio.to_thread(gateway.reload)).returncode == 2
                assert (await client.post("/reload", json={})).status_code == 403, "this process listens, like a proxy"
                file.write_text(new.url)
                gateway.process.send_signal(signal.SIGHUP)
                await asyncio.to_thread(gateway.wait_for, lambda: gateway.count("upstream_ready") == 1)
                await finish(*running)


async def test_a_stream_never_continues_on_other_weights(tmp_path):
    old, new = ScriptedDaemon(), ScriptedDaemon("other")
    new.state = ServerState.UNAVAILABLE
    async with serving(tmp_path, [old, new], "--hold-timeout", "2") as (gateway, client):
        attempt, lines = await open_stream(client, old)
        old.state, new.state = new.state, old.state
        attempt.die()
        assert is_error(await anext(lines))
        assert new.attempts.empty() and await count(gateway, "requests_lost_total", reason="no_upstream") == 1


async def test_large_requests_lose_their_protection_before_any_is_refused(tmp_path):
    limit, body = 256 << 20, b"x" * (12 << 20)
    flags = "--max-body-size", str(16 << 20), "--max-memory", str(limit)
    async with serving(tmp_path, [daemon := ScriptedDaemon()], *flags) as (gateway, client):
        assert (await client.post("/v1/completions", content=body * 2)).status_code == 413
        small, small_lines = await open_stream(client, daemon)
        large = []
        for _ in range(30):
            large.append(await open_stream(client, daemon, content=body))
            large[-1][0].body = None
        [worker] = find_workers(gateway)
        assert psutil.Process(worker).memory_info().rss < limit
        assert await count(gateway, "requests_unprotected_total") > 20
        await finish(*large[1])
        large[0][0].die()
        small.die()
        assert is_error(await anext(large[0][1]))
        await finish(await daemon.accept(), small_lines)
        assert await count(gateway, "requests_lost_total", reason="memory") == 1


@pytest.mark.parametrize("key", ["wrong", "right"])
async def test_stalled_uploads_lock_nobody_out(tmp_path, key):
    size = 4 << 20
    flags = "--max-body-size", str(size), "--max-memory", str(8 * size)
    async with serving(tmp_path, [daemon := ScriptedDaemon()], *flags) as (gateway, client):
        head = f"POST /v1/completions HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {key}\r\nContent-Length: {size}"
        writers = [(await asyncio.open_connection("127.0.0.1", client.base_url.port))[1] for _ in range(4)]
        for writer in writers:
            writer.write(f"{head}\r\n\r\n".encode() + b"x" * (size - 1))
        if key == "wrong":
            await asyncio.gather(*(writer.drain() for writer in writers))
            assert await count(gateway, "memory_bytes") == 0
        else:
            await asyncio.to_thread(gateway.wait_for, lambda: gateway.count("memory_bytes") >= size - 1)
        await finish(*await open_stream(client, daemon, content=b"x" * (1 << 20)))
        for writer in writers:
            writer.transport.abort()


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
            assert is_error(await anext(lines))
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
        ("--upstreams=/dev/null", "k" * 32, "/dev/null"),
        ("http://127.0.0.1:8000", "", "--gateway-key"),
        ("http://127.0.0.1:8000", "k" * 32 + "\n" + "j" * 32, "--gateway-key"),
    ],
)
def test_bad_arguments_are_refused(tmp_path, capsys, monkeypatch, url, key, named):
    monkeypatch.setattr("elastic_daemon.cli.commands.gateway.reserve_title_space", lambda: None)
    (tmp_path / "key").write_text(key)
    assert run("gateway", url, "--gateway-key", str(tmp_path / "key")) == 2
    assert named in capsys.readouterr().err
