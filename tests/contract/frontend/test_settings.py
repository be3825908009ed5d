"""The real front end, told of new settings: it goes by them, and then says so."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
import uvicorn
from starlette.types import ASGIApp
from structlog.testing import capture_logs

from elastic_daemon.api.auth import AuthRules
from elastic_daemon.frontend.http_server import ApiServer, make_app_with_retry
from elastic_daemon.frontend.middleware.control_proxy import ControlProxy
from elastic_daemon.frontend.process import Frontend
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.supervisor.frontend_link import make_frontend_settings
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.frontend_messages import FrontendHello, SettingsApplied
from elastic_daemon.wire.zygote_messages import ForkFrontend
from tests.support.certificates import write_self_signed


class Front(Frontend):
    """A front end without engines and without a server."""

    def __init__(self, writer: asyncio.StreamWriter, control: Path) -> None:
        super().__init__(cast(Deployment, None), cast(ForkFrontend, SimpleNamespace(control_socket=str(control))))
        client: Any = SimpleNamespace(availability=SimpleNamespace())
        parts: Any = ApiServer(cast(Deployment, None), cast(ForkFrontend, SimpleNamespace(tls=None)), client)
        parts._guard, parts._admission_gate, parts._size_limits = (
            SimpleNamespace(),
            SimpleNamespace(),
            SimpleNamespace(),
        )
        parts._batch_gate = SimpleNamespace()
        parts._proxy = ControlProxy(
            cast(ASGIApp, None), str(control), parts.render_local_metrics, parts._serving_status
        )
        parts._server = uvicorn.Server(uvicorn.Config("no.app:app"))
        self.parts = self._api = parts
        self._client, self._writer = client, writer

    async def follow(self, reader: asyncio.StreamReader) -> None:
        await self._supervisor_loop(reader)


async def test_new_settings_hold_before_they_are_said_to(monkeypatch: pytest.MonkeyPatch, socket_dir: Path) -> None:
    """And the next supervisor is told who this is, until none comes any more."""
    monkeypatch.setattr("elastic_daemon.frontend.process.RECONNECT_TIMEOUT_S", 0.2)
    levels: list[str] = []
    monkeypatch.setattr("elastic_daemon.frontend.http_server.configure_logging", levels.append)
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    their_reader, their_writer = await asyncio.open_connection(sock=theirs)
    front = Front(writer, socket_dir / "control.sock")
    following = asyncio.create_task(front.follow(reader))
    settings = Settings(
        api_key=("one",),
        log_level="debug",
        hold_timeout=7.0,
        max_waiting=3,
        queue_timeout=4.0,
        max_body_size=2048,
        ignore_rank_header=True,
    )
    their_writer.write(encode(make_frontend_settings(settings)))
    assert await asyncio.wait_for(their_reader.readline(), 10) == encode(SettingsApplied())
    assert front.parts._guard.rules == AuthRules(("one",), loopback=True)
    assert front.parts._client.availability.hold_timeout_s == 7.0
    assert front.parts._client.ignore_rank_header
    assert front.parts._batch_gate.limits == front.parts._admission_gate.limits
    assert (front.parts._admission_gate.limits.max_waiting, front.parts._admission_gate.limits.queue_timeout_s) == (
        3,
        4.0,
    )
    assert (front.parts._size_limits.max_body_bytes, levels) == (2048, ["debug"])
    heard: asyncio.Queue[bytes] = asyncio.Queue()

    async def next_supervisor(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.put_nowait(await reader.readline())
        writer.close()

    server = await asyncio.start_unix_server(next_supervisor, socket_dir / "control.sock")
    their_writer.close()
    for _ in range(2):  # the first of them dies too
        assert await asyncio.wait_for(heard.get(), 10) == encode(FrontendHello())
    server.close()
    await asyncio.wait_for(following, 10)
    assert front.parts.stopping, "without a supervisor it ends"
    writer.close()


@pytest.mark.parametrize("mended", [True, False])
async def test_a_new_server_waits_for_a_certificate_that_works(mended, monkeypatch, tmp_path):
    """Or until it is told to stop."""
    monkeypatch.setattr("elastic_daemon.vllm_compat.checkpoint.auxiliary_files.MAX_RETRY_DELAY_S", 0)
    cert, key = write_self_signed(tmp_path)
    key.write_text("")
    api = ApiServer(None, SimpleNamespace(tls=TlsConfig(str(cert), str(key))), None)
    api._proxy, api._server = AsyncMock(), AsyncMock(should_exit=False)
    with capture_logs() as logs:
        serving = asyncio.create_task(api.serve(()))
        for _ in range(3):
            await asyncio.sleep(0)
        api._server.serve.assert_not_called()
        if mended:
            write_self_signed(tmp_path)
        else:
            api.stop()
        await asyncio.wait_for(serving, 10.0)
    assert api._server.serve.called == mended
    assert [line["event"] for line in logs] == ["certificate_unreadable"]


@pytest.fixture
def certified(monkeypatch, tmp_path):
    """A server that has read its certificate."""
    monkeypatch.setattr("elastic_daemon.frontend.http_server.configure_logging", Mock())
    cert, key = write_self_signed(tmp_path)
    api = ApiServer(None, SimpleNamespace(tls=(tls := TlsConfig(str(cert), str(key), str(cert)))), Mock())
    api._guard = api._admission_gate = api._batch_gate = api._size_limits = Mock()
    api._server = uvicorn.Server(uvicorn.Config(lambda: None, log_config=None, **tls.uvicorn_options))
    api._server.config.load()
    return api


async def served(api: ApiServer) -> str:
    """The certificate that a new connection gets, once all renewals are over."""
    await asyncio.wait_for(asyncio.gather(*api._cert_reload_tasks), 10.0)
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", ssl=api._server.config.ssl) as server:
        return await asyncio.to_thread(ssl.get_server_certificate, server.sockets[0].getsockname(), timeout=10.0)


async def test_a_reload_does_not_wait_for_the_storage_of_the_certificate(certified, monkeypatch, tmp_path):
    monkeypatch.setattr("elastic_daemon.frontend.http_server.CERT_RELOAD_WAIT_S", 0)
    answers, load_into = threading.Event(), TlsConfig.load_into

    def slowly(tls, context):
        assert not tls.certfile.startswith(str(tmp_path)) or answers.wait(10.0)
        load_into(tls, context)

    monkeypatch.setattr(TlsConfig, "load_into", slowly)
    cert, _ = write_self_signed(tmp_path)
    await certified.apply_settings(make_frontend_settings(Settings()))
    answers.set()
    assert await served(certified) == cert.read_text()


async def test_a_certificate_without_its_key_leaves_the_one_before(certified, tmp_path):
    """A supervisor that takes over sends the settings whatever the files have."""
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    old_cert, old_key = cert.read_text(), key.read_text()
    write_self_signed(tmp_path)
    key.write_text(old_key)
    with capture_logs() as logs:
        await certified.apply_settings(make_frontend_settings(Settings()))
        assert await served(certified) == old_cert
    assert [(line["event"], str(key) in line["reason"]) for line in logs] == [("certificate_unreadable", True)]


async def test_a_new_server_waits_for_its_tool_server(monkeypatch):
    down, slow, app = ConnectionRefusedError("refused"), TimeoutError("late"), object()
    monkeypatch.setattr("elastic_daemon.vllm_compat.checkpoint.auxiliary_files.MAX_RETRY_DELAY_S", 0)
    monkeypatch.setattr("elastic_daemon.frontend.http_server.make_app", AsyncMock(side_effect=[down, down, slow, app]))
    with capture_logs() as logs:
        assert await make_app_with_retry(SimpleNamespace(args=SimpleNamespace(tool_server="tools:1")), None) is app
    assert [(line["event"], line["reason"]) for line in logs] == [
        ("tool_server_awaited", "ConnectionRefusedError: refused"),
        ("tool_server_awaited", "TimeoutError: late"),
    ]


@pytest.mark.parametrize(("tool_server", "error"), [("tools:1", ValueError()), (None, ConnectionRefusedError())])
async def test_a_new_server_waits_for_nothing_else(tool_server, error, monkeypatch):
    monkeypatch.setattr("elastic_daemon.frontend.http_server.make_app", AsyncMock(side_effect=[error, object()]))
    with pytest.raises(type(error)):
        await make_app_with_retry(SimpleNamespace(args=SimpleNamespace(tool_server=tool_server)), None)
