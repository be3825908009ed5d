"""The supervisor gives the public port to a front end."""

from __future__ import annotations

import asyncio
import socket

import httpx
import pytest
from starlette.responses import PlainTextResponse

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.supervisor.http_servers import HttpServers

pytestmark = pytest.mark.long


async def test_an_order_that_it_has_taken_is_answered_however_long_it_takes():
    async def slow(scope, receive, send):
        answering.close_public()
        await asyncio.sleep(1.5)  # longer than it waits at its own end
        await PlainTextResponse("done")(scope, receive, send)

    tasks = BackgroundTasks(pytest.fail)
    with socket.create_server(("127.0.0.1", 0)) as public:
        answering = HttpServers(slow, slow, [public], SettingsSources({}, {}).load().settings, tasks)
        answering.open_public()
        async with httpx.AsyncClient(timeout=30) as client:
            answer = await client.post(f"http://127.0.0.1:{public.getsockname()[1]}/scale_elastic_ep", json={})
        await tasks.drain(5)
    assert (answer.status_code, answer.text) == (200, "done")


async def test_a_probe_below_the_root_path_needs_no_key_while_no_front_end_lives():
    async def path(scope, receive, send):
        await PlainTextResponse(scope["path"])(scope, receive, send)

    tasks = BackgroundTasks(pytest.fail)
    settings = SettingsSources({"api_key": "key", "engine_flags": ("--root-path", "/llm")}, {}).load().settings
    with socket.create_server(("127.0.0.1", 0)) as public:
        answering = HttpServers(path, path, [public], settings, tasks)
        answering.open_public()
        async with httpx.AsyncClient(timeout=30) as client:
            answer = await client.get(f"http://127.0.0.1:{public.getsockname()[1]}/llm/livez")
        answering.close_public()
        await tasks.drain(5)
    assert (answer.status_code, answer.text) == (200, "/livez")
