"""Clients that keep asking for the same completions for as long as a benchmark changes the deployment beneath them."""

from __future__ import annotations

import asyncio
import math
import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Self

from elastic_daemon.cli.drill.load import run_stream, stream_client
from elastic_daemon.cli.drill.report import StreamResult, compare_runs

STAGGER_S = 0.2
"""Between the first requests of the clients, so that their streams do not all end and begin together."""

RETRY_DELAY_S = 0.2
STOP_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Window:
    """A span of time. Monotonic seconds."""

    since: float
    until: float

    @property
    def seconds(self) -> float:
        return self.until - self.since


@dataclass
class TokenTimeline:
    """What clients have received. Arrays of floats: tens of thousands of objects would make the garbage collector pause
    the process that measures pauses.

    Wait `n` of a client lasted from `begins[n]` to `ends[n]`, for the first token from its request on; `counts[n]`
    tokens came with its end. `ends` ascends.
    """

    starts: array[float] = field(default_factory=lambda: array("d"))
    ends: array[float] = field(default_factory=lambda: array("d"))
    counts: array[int] = field(default_factory=lambda: array("L"))

    def add(self, begin: float, end: float, count: int) -> None:
        self.starts.append(begin)
        self.ends.append(end)
        self.counts.append(count)

    def max_gap(self, window: Window) -> float:
        """The longest of all waits that lie in the window, if only in part; 0 if there is none."""
        first = bisect_right(self.ends, window.since)
        waits = zip(self.starts[first:], self.ends[first:], strict=True)
        return max((end - begin for begin, end in waits if begin < window.until), default=0.0)

    def throughput(self, window: Window) -> float:
        """Tokens per second of all clients together. Raises ValueError for a window without length."""
        if window.seconds <= 0:
            raise ValueError(f"a window of {window.seconds:g} s has no rate")
        first, end = bisect_right(self.ends, window.since), bisect_right(self.ends, window.until)
        return sum(self.counts[first:end]) / window.seconds

    def max_gaps(self, window: Window, seconds: float) -> list[float]:
        """The longest wait in each part of `window` that is `seconds` long."""
        parts = int(window.seconds / seconds)
        starts = [window.since + number * seconds for number in range(parts)]
        return [self.max_gap(Window(start, start + seconds)) for start in starts]


@dataclass
class StreamCounts:
    """How streams ended. `refused`: an HTTP error in place of a stream; `lost`: an error or an end on the way."""

    streams: int = 0
    lost: int = 0
    refused: int = 0
    changed: int = 0
    examples: list[str] = field(default_factory=list)

    def record(self, expected: StreamResult, actual: StreamResult) -> None:
        """One more, beside the undisturbed stream of the same prompt."""
        self.streams += 1
        comparison = compare_runs([expected], [actual])
        if actual.error is not None:
            refused = not actual.arrivals and actual.error[:3].isdigit()
            self.refused += refused
            self.lost += not refused
            self.examples.append(actual.error)
        elif not comparison.same:
            self.changed += 1
            self.examples += map(str, comparison.differences)

    def __str__(self) -> str:
        return f"{self.streams} streams: {self.lost} lost, {self.refused} refused, {self.changed} changed"

    def failures(self) -> list[str]:
        """What is not as it must be."""
        return [f"{self}, such as {self.examples[:3]}"] if self.lost or self.refused or self.changed else []


class FaultTrigger:
    """Does `act` once: when it is called, or when clients have got so many tokens. `at`, `wall`: when that was, by the
    monotonic clock and by the time of day, which events have."""

    def __init__(self, inject: Callable[[], object], after_tokens: float = math.inf) -> None:
        self.done = asyncio.Event()
        self.fired_at = self.fired_at_wall = 0.0
        self._inject, self._tokens_left = inject, after_tokens

    def __call__(self) -> None:
        self.fired_at, self.fired_at_wall = time.monotonic(), time.time()
        self._inject()
        self.done.set()

    def on_tokens(self, _stream: int, count: int) -> None:
        """To be called with what clients receive."""
        self._tokens_left -= count
        if self._tokens_left <= 0 and not self.done.is_set():
            self()


class LoadGenerator:
    """`async with Load(...)`: meanwhile each client streams its prompt again and again.

    The end waits for the streams that still run, so that each is compared in full.
    """

    def __init__(
        self,
        url: str,
        reference: Sequence[StreamResult],
        outcome: StreamCounts | None = None,
        logprobs: int | None = None,
    ) -> None:
        """`reference`: an undisturbed run, one stream for each client, who samples as it did. `outcome`: where streams
        are counted."""
        self.timeline = TokenTimeline()
        self.outcome = outcome if outcome is not None else StreamCounts()
        self._reference, self._logprobs = reference, logprobs
        self._client = stream_client(url)
        self._last_token_at = [0.0] * len(reference)
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._run_client(number)) for number in range(len(self._reference))]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stopping = True
        if kind is None and self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_TIMEOUT_S)
        stuck = [task for task in self._tasks if not task.done()]
        for task in self._tasks:
            task.cancel()
        ended = await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.aclose()
        if kind is None:
            if stuck:
                raise TimeoutError(f"{len(stuck)} streams did not end within {STOP_TIMEOUT_S:g} s")
            for result in ended:
                if isinstance(result, BaseException):
                    raise result

    async def _run_client(self, index: int) -> None:
        await asyncio.sleep(index * STAGGER_S)
        expected = self._reference[index]
        while not self._stopping:
            self._last_token_at[index] = time.monotonic()
            result = await run_stream(
                self._client,
                expected.prompt,
                expected.tokens,
                index,
                self._on_tokens,
                self._logprobs,
                expected.sampling,
            )
            self.outcome.record(expected, result)
            if result.error is not None:
                await asyncio.sleep(RETRY_DELAY_S)

    def _on_tokens(self, index: int, count: int) -> None:
        now = time.monotonic()
        self.timeline.add(self._last_token_at[index], now, count)
        self._last_token_at[index] = now
