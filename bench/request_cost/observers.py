"""Sends one request to a daemon, and measures what it costs other clients."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import httpx

from bench.lib.deployment import cancel_tasks
from bench.lib.process_stats import PROC, children, descendants, filter_by_role
from elastic_daemon.errors import ElasticError

ABORT_GROWTH_MIB = 4096
POLL_INTERVAL_S = 0.02
MAX_ERROR_CHARS = 200


@dataclass
class Cost:
    body_bytes: int
    status: int = 0
    error: str = ""
    seconds: float = 0.0
    first_token_s: float = 0.0  # the slowest short request of another client
    gap_s: float = 0.0  # the longest pause in another client's stream
    cpu_s: float = 0.0  # the most CPU time of the front end during one /livez, which other load barely affects
    growth_mib: float = 0.0  # the peak memory of all processes, above that before the request


def _anonymous_mib(pid: int) -> float:
    with contextlib.suppress(OSError):
        if match := re.search(r"RssAnon:\s+(\d+)", (PROC / str(pid) / "status").read_text()):
            return int(match[1]) / 1024
    return 0.0


class Observers:
    def __init__(self, http: httpx.AsyncClient, master_pid: int) -> None:
        self._http, self._pids = http, descendants(master_pid)
        (self._frontend_pid,) = filter_by_role("front end", self._pids)
        self._zygotes = filter_by_role("sandbox zygote", self._pids)
        self._progress = (asyncio.Event(), asyncio.Event(), asyncio.Event())

    async def measure(self, path: str, body: bytes) -> Cost:
        cost = Cost(len(body))
        works = (self._send(path, body, cost), self._watch_memory(cost), self._poll_livez(cost))
        tasks = list(map(asyncio.create_task, (*works, self._read_streams(cost), self._send_short_requests(cost))))
        try:
            await next(asyncio.as_completed(tasks))  # an observer finishes only by raising
        finally:
            await cancel_tasks(*tasks)
        return cost

    async def _wait_for_progress(self) -> None:
        for event in self._progress:
            event.clear()
        for event in self._progress:
            await event.wait()

    async def _send(self, path: str, body: bytes, cost: Cost) -> None:
        await self._wait_for_progress()
        sent_at, headers = time.monotonic(), {"content-type": "application/json"}
        async with self._http.stream("POST", path, content=_iter_chunks(body), headers=headers) as response:
            async for chunk in response.aiter_raw():
                if response.is_error and not cost.error:
                    cost.error = chunk[:MAX_ERROR_CHARS].decode(errors="replace")
        cost.status, cost.seconds = response.status_code, time.monotonic() - sent_at
        await self._wait_for_progress()  # so that whatever was stalled until now is counted

    def _memory_mib(self) -> float:
        """A sandbox counts only with what it has beyond its zygote, whose pages it shares."""
        sandboxes = (
            _anonymous_mib(pid) - _anonymous_mib(zygote) for zygote in self._zygotes for pid in children(zygote)
        )
        return sum(map(_anonymous_mib, self._pids)) + sum(max(size, 0.0) for size in sandboxes)

    async def _watch_memory(self, cost: Cost) -> None:
        before_mib = self._memory_mib()
        while cost.growth_mib <= ABORT_GROWTH_MIB:
            cost.growth_mib = max(cost.growth_mib, self._memory_mib() - before_mib)
            await asyncio.sleep(POLL_INTERVAL_S)
        raise ElasticError(f"the daemon grew by more than {ABORT_GROWTH_MIB} MiB")

    def _frontend_cpu_s(self) -> float:
        return int((PROC / str(self._frontend_pid) / "schedstat").read_text().split()[0]) / 1e9

    async def _poll_livez(self, cost: Cost) -> None:
        while True:
            cpu_s = self._frontend_cpu_s()
            await self._http.get("/livez")
            cost.cpu_s = max(cost.cpu_s, self._frontend_cpu_s() - cpu_s)
            self._progress[0].set()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _read_streams(self, cost: Cost) -> None:
        body = {"prompt": "count 1 to 900 by 1 =", "max_tokens": 2000, "ignore_eos": True, "stream": True}
        while True:
            async with self._http.stream("POST", "/v1/completions", json=body) as response:
                previous = time.monotonic()
                async for _ in response.raise_for_status().aiter_raw():
                    now = time.monotonic()
                    cost.gap_s, previous = max(cost.gap_s, now - previous), now
                    self._progress[1].set()

    async def _send_short_requests(self, cost: Cost) -> None:
        while True:
            sent_at = time.monotonic()
            (
                await self._http.post("/v1/completions", json={"prompt": "add 1 + 2 =", "max_tokens": 1})
            ).raise_for_status()
            cost.first_token_s = max(cost.first_token_s, time.monotonic() - sent_at)
            self._progress[2].set()
            await asyncio.sleep(POLL_INTERVAL_S)


async def _iter_chunks(body: bytes) -> AsyncIterator[bytes]:
    """Writing a large body at once would stall this process, and with it the measurement."""
    for start in range(0, len(body), 1 << 18):
        yield body[start : start + (1 << 18)]
