"""Timing tolerance. `bench/` checks latency targets on idle machines; tests only catch gross overruns."""

import asyncio
from collections.abc import Callable

SLACK_S = 5.0
"""How much a test may exceed a latency target on a busy machine."""


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.01)
