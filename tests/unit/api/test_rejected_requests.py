"""`elastic-daemon events` prints the error and exits if the daemon rejects its request."""

import asyncio

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from elastic_daemon.api.error_responses import error_response, unavailable
from tests.unit.api.http_server import serving
from tests.unit.cli.command_line import run


def app(response: JSONResponse) -> Starlette:
    async def health(_: Request) -> JSONResponse:
        return JSONResponse({"status": "ok"})

    async def events(_: Request) -> JSONResponse:
        return response

    return Starlette(routes=[Route("/health", health), Route("/events", events)])


async def run_events(response: JSONResponse, *options: str) -> int:
    async with serving(app(response)) as (host, port):
        command = asyncio.to_thread(run, "events", *options, "--url", f"http://{host}:{port}")
        return await asyncio.wait_for(command, 20)


@pytest.mark.parametrize("options", [(), ("--follow",)])
async def test_without_a_key(options: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    assert await run_events(error_response(401, "AuthenticationError", "test reason"), *options) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("elastic-daemon: /events: test reason") and "ELASTIC_API_KEY" in line


async def test_too_many_readers(capsys: pytest.CaptureFixture[str]) -> None:
    assert await run_events(unavailable("test reason"), "--follow") == 1
    assert capsys.readouterr().err == "elastic-daemon: /events: test reason\n"
