"""What bench.frontend_restart makes of its measurements."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from bench import frontend_restart
from bench.frontend_restart import Restart, RestartReport
from tests.unit.api.http_server import serving
from tests.unit.bench.reports import shown


def test_the_bar_is_for_the_slowest() -> None:
    fast, slow = Restart(0.9, 1.2, 20, 8), Restart(4.8, 5.1, 90, 7)
    assert "0.1, bar <= 0.4 met" in shown(RestartReport(restarts=[fast], starts=[12.0]))
    text = shown(RestartReport(["kill 3: no"], restarts=[fast, slow], starts=[12.0]))
    assert "0.425, bar <= 0.4 NOT met" in text and "kill 3: no" in text
    assert "cut by the kills: 15; requests refused until then: 110" in text
    assert "NOT met" in shown(RestartReport())


async def test_who_asks_until_it_is_served_counts_what_was_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_restart, "RETRY_INTERVAL_S", 0.0)
    answers = [503, 503, 200, 200]
    texts = ["", "", "", "46"]

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = b'{"choices": [{"text": "%s"}]}' % texts.pop(0).encode()
        await send({"type": "http.response.start", "status": answers.pop(0), "headers": []})
        await send({"type": "http.response.body", "body": body})

    async with serving(app) as (host, port):
        assert await frontend_restart._retry_until_served(f"http://{host}:{port}") == 3
    assert not answers


async def test_a_connection_that_is_cut_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_restart, "RETRY_INTERVAL_S", 0.0)
    calls: Iterator[Exception | httpx.Response] = iter(
        [httpx.ReadError("cut"), httpx.Response(200, json={"choices": [{"text": "46"}]})]
    )

    def answer(_: httpx.Request) -> httpx.Response:
        if isinstance(next_one := next(calls), Exception):
            raise next_one
        return next_one

    client = httpx.AsyncClient(base_url="http://daemon", transport=httpx.MockTransport(answer))
    monkeypatch.setattr(frontend_restart, "stream_client", lambda _: client)
    assert await frontend_restart._retry_until_served("http://daemon") == 1
