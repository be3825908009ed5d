"""Tests the drill's streaming client against a fake server."""

import io
import re
import ssl
from pathlib import Path

import pytest
from rich.console import Console

from elastic_daemon.cli.client import DaemonEndpoint, make_client_ssl_context
from elastic_daemon.cli.drill.command import DrillOptions, RunMonitor
from elastic_daemon.cli.drill.daemon import DaemonHandle, KillTrigger, ProgressDisplay
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import (
    StreamResult,
)
from tests.support.certificates import write_ca_signed
from tests.unit.cli.completion_server import GOOD, fake_server


async def stream_from(status: str, lines: list[str]) -> tuple[StreamResult, list[tuple[int, int]]]:
    """Run one stream against the fake server. Return its result and the `on_token` calls."""
    tokens: list[tuple[int, int]] = []
    async with fake_server(status, lines) as port:
        url = f"http://127.0.0.1:{port}"
        (result,) = await run_streams(url, ["p"], 2, lambda number, count: tokens.append((number, count)))
    return result, tokens


async def test_stream_is_read() -> None:
    result, tokens = await stream_from("200 OK", GOOD)
    assert result.error is None
    assert (result.token_ids, result.text, result.finish_reason, result.completion_tokens) == (
        (97, 98),
        "ab",
        "length",
        2,
    )
    assert tokens == [(0, 1), (0, 1)]
    assert result.started <= result.arrivals[0] <= result.arrivals[1] <= result.ended


@pytest.mark.parametrize(
    ("status", "lines", "error"),
    [
        ("503 Busy", ["no capacity"], "503: data: no capacity"),
        ("200 OK", GOOD[:2], r"without \[DONE\]"),
        ("200 OK", [GOOD[0], '{"error": {"message": "gone"}}', "[DONE]"], "gone"),
        ("200 OK", ["{"], "not a completion stream"),
    ],
)
async def test_failed_stream_has_its_error(status: str, lines: list[str], error: str) -> None:
    result, _ = await stream_from(status, lines)
    assert result.error is not None
    assert re.search(error, result.error)


async def test_streams_with_private_ca(tmp_path: Path) -> None:
    certificate = write_ca_signed(tmp_path)
    (server := ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)).load_cert_chain(certificate.cert, certificate.key)
    console = Console(file=io.StringIO())
    async with fake_server("200 OK", GOOD, server) as port:
        for authority, error in ((certificate.authority, None), (None, "CERTIFICATE_VERIFY_FAILED")):
            endpoint = DaemonEndpoint(tmp_path, f"https://localhost:{port}", make_client_ssl_context({}, authority))
            daemon = DaemonHandle(endpoint, endpoint.base_url)
            options = DrillOptions(endpoint, streams=1, tokens=2, kill=(), at=KillTrigger(), ranks=None, seed=0)
            (result,), _ = await RunMonitor(daemon, ProgressDisplay(console), "undisturbed", options, None).run(["p"])
            assert result.error is None if error is None else error in str(result.error)
            await daemon.close()


async def test_stream_without_server() -> None:
    (result,) = await run_streams("http://127.0.0.1:1", ["p"], 2)
    assert result.error is not None
    assert result.error.startswith("ConnectError")
