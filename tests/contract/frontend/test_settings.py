"""The front end applies reloaded settings and certificates, and then acknowledges them."""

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
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.frontend_messages import FrontendHello, SettingsApplied
from elastic_daemon.wire.zygote_messages import ForkFrontend
from tests.support.certificates import write_self_signed

CONFIG = SimpleNamespace(model_config=SimpleNamespace(max_model_len=2048))


class FakeFrontend(Frontend):
    """A front end without engines or a running HTTP server."""

    def __init__(self, writer: asyncio.StreamWriter, control: Path) -> None:
        super().__init__(cast(Deployment, None), cast(ForkFrontend, SimpleNamespace(control_socket=str(control))), None)
        client: Any = SimpleNamespace(availability=SimpleNamespace(), vllm_config=CONFIG)
        api: Any = ApiServer(cast(Deployment, None), cast(ForkFrontend, SimpleNamespace(tls=None)), client, Mock())
        api._auth, api._gates, api._size_limits = SimpleNamespace(), Mock(), SimpleNamespace()
        api._sandboxes = Mock()
        api._proxy = ControlProxy(cast(ASGIApp, None), str(control), api.render_local_metrics, api._serving_status)
        api._server = uvicorn.Server(uvicorn.Config("no.app:app"))
        self.api = self._api = api
        self._client, self._writer = client, writer

    async def run_supervisor_loop(self, reader: asyncio.StreamReader) -> None:
        await self._supervisor_loop(reader)


async def test_settings_apply_before_acknowledgement(monkeypatch: pytest.MonkeyPatch, socket_dir: Path) -> None:
    """The front end also reconnects to each new supervisor, and stops when none appears."""
    monkeypatch.setattr("elastic_daemon.frontend.process.RECONNECT_TIMEOUT_S", 0.2)
    levels: list[str] = []
    monkeypatch.setattr("elastic_daemon.frontend.http_server.configure_logging", levels.append)
    frontend_end, supervisor_end = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=frontend_end)
    supervisor_reader, supervisor_writer = await asyncio.open_connection(sock=supervisor_end)
    frontend = FakeFrontend(writer, socket_dir / "control.sock")
    supervisor_loop = asyncio.create_task(frontend.run_supervisor_loop(reader))
    settings = Settings(
        api_key=("one",),
        log_level="debug",
        hold_timeout=7.0,
        max_waiting=3,
        queue_timeout=4.0,
        max_body_size=2048,
        ignore_rank_header=True,
    )
    supervisor_writer.write(encode(make_frontend_settings(settings)))
    assert await asyncio.wait_for(supervisor_reader.readline(), 10) == encode(SettingsApplied())
    assert frontend.api._auth.rules == AuthRules(("one",), loopback=True)
    assert frontend.api._client.ignore_rank_header
    frontend.api._gates.apply_settings.assert_called_once_with(make_frontend_settings(settings))
    assert (frontend.api._size_limits.max_body_bytes, levels) == (2048, ["debug"])
    received: asyncio.Queue[bytes] = asyncio.Queue()

    async def next_supervisor(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.put_nowait(await reader.readline())
        writer.close()

    server = await asyncio.start_unix_server(next_supervisor, socket_dir / "control.sock")
    supervisor_writer.close()
    for _ in range(2):  # the first of them dies too
        assert await asyncio.wait_for(received.get(), 10) == encode(FrontendHello())
    server.close()
    await asyncio.wait_for(supervisor_loop, 10)
    assert frontend.api.stopping, "it stops without a supervisor"
    writer.close()


@pytest.mark.parametrize("fixed", [True, False])
async def test_new_server_waits_for_valid_certificate(fixed, monkeypatch, tmp_path):
    """It waits until the files are fixed or it is stopped."""
    monkeypatch.setattr("elastic_daemon.vllm_compat.checkpoint.auxiliary_files.MAX_RETRY_DELAY_S", 0)
    cert, key = write_self_signed(tmp_path)
    key.write_text("")
    api = ApiServer(None, SimpleNamespace(tls=TlsConfig(str(cert), str(key))), None, None)
    api._proxy, api._server = AsyncMock(), AsyncMock(should_exit=False)
    with capture_logs() as logs:
        serving = asyncio.create_task(api.serve())
        for _ in range(3):
            await asyncio.sleep(0)
        api._server.serve.assert_not_called()
        if fixed:
            write_self_signed(tmp_path)
        else:
            api.stop()
        await asyncio.wait_for(serving, 10.0)
    assert api._server.serve.called == fixed
    assert [line["event"] for line in logs] == ["certificate_unreadable"]


@pytest.fixture
def tls_server(monkeypatch, tmp_path):
    """An API server that has loaded its certificate."""
    monkeypatch.setattr("elastic_daemon.frontend.http_server.configure_logging", Mock())
    cert, key = write_self_signed(tmp_path)
    api = ApiServer(
        None, SimpleNamespace(tls=(tls := TlsConfig(str(cert), str(key), str(cert)))), Mock(vllm_config=CONFIG), Mock()
    )
    api._auth = api._gates = api._size_limits = api._sandboxes = Mock()
    api._server = uvicorn.Server(uvicorn.Config(lambda: None, log_config=None, **tls.uvicorn_options))
    api._server.config.load()
    return api


async def served_certificate(api: ApiServer) -> str:
    """Return the certificate that a new connection gets once all reloads have finished."""
    await asyncio.wait_for(asyncio.gather(*api._cert_reload_tasks), 10.0)
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", ssl=api._server.config.ssl) as server:
        return await asyncio.to_thread(ssl.get_server_certificate, server.sockets[0].getsockname(), timeout=10.0)


async def test_reload_does_not_wait_for_slow_certificate_storage(tls_server, monkeypatch, tmp_path):
    monkeypatch.setattr("elastic_daemon.frontend.http_server.CERT_RELOAD_WAIT_S", 0)
    storage_ready, load_into = threading.Event(), TlsConfig.load_into

    def slowly(tls, context):
        assert not tls.certfile.startswith(str(tmp_path)) or storage_ready.wait(10.0)
        load_into(tls, context)

    monkeypatch.setattr(TlsConfig, "load_into", slowly)
    cert, _ = write_self_signed(tmp_path)
    await tls_server.apply_settings(make_frontend_settings(Settings()))
    storage_ready.set()
    assert await served_certificate(tls_server) == cert.read_text()


async def test_mismatched_key_keeps_old_certificate(tls_server, tmp_path):
    """A new supervisor sends the settings regardless of the files' state."""
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    old_cert, old_key = cert.read_text(), key.read_text()
    write_self_signed(tmp_path)
    key.write_text(old_key)
    with capture_logs() as logs:
        await tls_server.apply_settings(make_frontend_settings(Settings()))
        assert await served_certificate(tls_server) == old_cert
    assert [(line["event"], str(key) in line["reason"]) for line in logs] == [("certificate_unreadable", True)]


async def test_new_server_waits_for_tool_server(monkeypatch):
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
async def test_other_startup_errors_are_not_retried(tool_server, error, monkeypatch):
    monkeypatch.setattr("elastic_daemon.frontend.http_server.make_app", AsyncMock(side_effect=[error, object()]))
    with pytest.raises(type(error)):
        await make_app_with_retry(SimpleNamespace(args=SimpleNamespace(tool_server=tool_server)), None)
