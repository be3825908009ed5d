"""The supervisor's server on the public port, which runs while there is no front end."""

import asyncio
import socket

import httpx
import pytest
from starlette.responses import PlainTextResponse

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.settings.sources import SettingsSources

pytestmark = pytest.mark.long


async def test_accepted_request_completes_after_close_public():
    async def slow(scope, receive, send):
        servers.close_public()
        await asyncio.sleep(1.5)  # longer than GRACEFUL_SHUTDOWN_S
        await PlainTextResponse("done")(scope, receive, send)

    tasks = BackgroundTasks(pytest.fail)
    with socket.create_server(("127.0.0.1", 0)) as public:
        servers = HttpServers(slow, slow, [public], SettingsSources({}, {}).load().settings, tasks)
        servers.open_public()
        async with httpx.AsyncClient(timeout=30) as client:
            response = await client.post(f"http://127.0.0.1:{public.getsockname()[1]}/scale_elastic_ep", json={})
        await tasks.drain(5)
    assert (response.status_code, response.text) == (200, "done")


async def test_probe_under_root_path_needs_no_key():
    async def echo_path(scope, receive, send):
        await PlainTextResponse(scope["path"])(scope, receive, send)

    tasks = BackgroundTasks(pytest.fail)
    settings = SettingsSources({"api_key": "key", "engine_flags": ("--root-path", "/llm")}, {}).load().settings
    with socket.create_server(("127.0.0.1", 0)) as public:
        servers = HttpServers(echo_path, echo_path, [public], settings, tasks)
        servers.open_public()
        async with httpx.AsyncClient(timeout=30) as client:
            response = await client.get(f"http://127.0.0.1:{public.getsockname()[1]}/llm/livez")
        servers.close_public()
        await tasks.drain(5)
    assert (response.status_code, response.text) == (200, "/livez")
