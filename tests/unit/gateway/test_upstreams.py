"""The connection pools of an upstream."""

import asyncio
import contextlib

from elastic_daemon.gateway import upstreams
from elastic_daemon.gateway.config import GatewayConfig, Target


class SlowSession:
    closed = False

    @contextlib.asynccontextmanager
    async def request(self, *_, **__):
        yield

    async def close(self):
        await asyncio.sleep(0)
        self.closed = True


async def test_requests_can_end_together_while_old_pools_close(monkeypatch):
    sessions = []
    monkeypatch.setattr(upstreams, "_make_session", lambda: sessions.append(SlowSession()) or sessions[-1])
    target = Target("http", "127.0.0.1", 1)
    upstream, broken = upstreams.Upstream(target, target.host, GatewayConfig((target,), "key")), asyncio.Event()

    async def request():
        async with upstream.request("GET", "/", {}):
            await broken.wait()

    running = []
    for _ in range(3):
        running.append(asyncio.create_task(request()))
        await asyncio.sleep(0)
        upstream.on_request_failed()
    async with upstream.request("GET", "/", {}):  # this pool stays, unused, until it is retired below
        pass
    upstream.on_request_failed()
    broken.set()
    await asyncio.gather(*running)
    assert [session.closed for session in sessions] == [True] * 4
