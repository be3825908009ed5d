"""The report and the retry loop of bench.frontend_restart."""

import re
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from bench import frontend_restart
from bench.frontend_restart import Restart, RestartReport
from tests.unit.api.http_server import serving
from tests.unit.bench.reports import render


def test_target_applies_to_the_slowest_restart() -> None:
    fast, slow = Restart(0.9, 1.2, 20, 8), Restart(4.8, 5.1, 90, 7)
    target, refused = RestartReport(restarts=[fast], starts=[12.0]).thresholds()
    assert (target.value, target.limit, target.met) == (pytest.approx(0.1), 0.4, True)
    assert (refused.value, refused.met) == (20, False)
    report = RestartReport(["kill 3: no"], restarts=[fast, slow], starts=[12.0])
    assert re.search(r"0\.425.* <= 0\.4 NOT met", render(report)) and "kill 3: no" in render(report)
    assert re.findall(r"\d+", str(report.tables()[-1])) == ["15", "110"], "dropped streams and failed attempts"
    assert "NOT met" in render(RestartReport())


async def test_retry_counts_errors_and_empty_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_restart, "RETRY_INTERVAL_S", 0.0)
    statuses = [503, 503, 200, 200]
    texts = ["", "", "", "46"]

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = b'{"choices": [{"text": "%s"}]}' % texts.pop(0).encode()
        await send({"type": "http.response.start", "status": statuses.pop(0), "headers": []})
        await send({"type": "http.response.body", "body": body})

    async with serving(app) as (host, port):
        assert await frontend_restart._retry_until_served(f"http://{host}:{port}") == 3
    assert not statuses


async def test_dropped_connection_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_restart, "RETRY_INTERVAL_S", 0.0)
    outcomes: Iterator[Exception | httpx.Response] = iter(
        [httpx.ReadError("dropped"), httpx.Response(200, json={"choices": [{"text": "46"}]})]
    )

    def respond(_: httpx.Request) -> httpx.Response:
        if isinstance(outcome := next(outcomes), Exception):
            raise outcome
        return outcome

    client = httpx.AsyncClient(base_url="http://daemon", transport=httpx.MockTransport(respond))
    monkeypatch.setattr(frontend_restart, "stream_client", lambda _: client)
    assert await frontend_restart._retry_until_served("http://daemon") == 1
