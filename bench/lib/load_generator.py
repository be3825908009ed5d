"""Streaming clients that repeat the same completions while a benchmark changes the deployment."""

import asyncio
import math
import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Self

from elastic_daemon.cli.drill.load import run_stream, stream_client
from elastic_daemon.cli.drill.report import StreamResult, compare_runs

STAGGER_S = 0.2
"""The delay between the clients' first requests, so that their streams do not all finish together."""

RETRY_DELAY_S = 0.2
STOP_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Window:
    """An interval of monotonic time."""

    since: float
    until: float

    @property
    def seconds(self) -> float:
        return self.until - self.since


@dataclass
class TokenTimeline:
    """The token arrivals of all clients, ordered by `ends`.

    Gap `n` lasts from `starts[n]`, the client's previous chunk or its request, to `ends[n]`, when `counts[n]` tokens
    arrived. Arrays are used because with tens of thousands of objects, garbage collection would distort the gaps.
    """

    starts: array[float] = field(default_factory=lambda: array("d"))
    ends: array[float] = field(default_factory=lambda: array("d"))
    counts: array[int] = field(default_factory=lambda: array("L"))

    def add(self, begin: float, end: float, count: int) -> None:
        self.starts.append(begin)
        self.ends.append(end)
        self.counts.append(count)

    def max_gap(self, window: Window) -> float:
        """Return the longest gap that overlaps the window, or 0."""
        first = bisect_right(self.ends, window.since)
        gaps = zip(self.starts[first:], self.ends[first:], strict=True)
        return max((end - start for start, end in gaps if start < window.until), default=0.0)

    def throughput(self, window: Window) -> float:
        """Return the tokens per second of all clients. Raise ValueError for an empty window."""
        if window.seconds <= 0:
            raise ValueError(f"cannot compute the throughput in a window of {window.seconds:g} s")
        first, end = bisect_right(self.ends, window.since), bisect_right(self.ends, window.until)
        return sum(self.counts[first:end]) / window.seconds

    def max_gaps(self, window: Window, seconds: float) -> list[float]:
        """Split `window` into intervals of `seconds` and return the longest gap in each."""
        starts = [window.since + index * seconds for index in range(int(window.seconds / seconds))]
        return [self.max_gap(Window(start, start + seconds)) for start in starts]


@dataclass
class StreamCounts:
    """Counts streams by their outcome."""

    streams: int = 0
    lost: int = 0  # failed or cut off after it began
    refused: int = 0  # got an HTTP error status
    changed: int = 0
    examples: list[str] = field(default_factory=list)

    def record_all(self, reference: Sequence[StreamResult], streams: Sequence[StreamResult]) -> None:
        for expected, actual in zip(reference, streams, strict=True):
            self.record(expected, actual)

    def record(self, expected: StreamResult, actual: StreamResult) -> None:
        """Count a stream, comparing it with the reference stream of the same prompt."""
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
        return [f"{self}, for example {self.examples[:3]}"] if self.lost or self.refused or self.changed else []


def tokens_per_s(streams: Sequence[StreamResult]) -> float:
    seconds = max(stream.ended for stream in streams) - min(stream.started for stream in streams)
    return sum(stream.tokens for stream in streams) / seconds


class FaultTrigger:
    """Runs `inject` when it is called, or once clients have received `after_tokens` tokens."""

    def __init__(self, inject: Callable[[], object], after_tokens: float = math.inf) -> None:
        self.done = asyncio.Event()
        self.fired_at = self.fired_at_wall = 0.0  # events carry wall-clock time
        self._inject, self._tokens_left = inject, after_tokens

    def __call__(self) -> None:
        self.fired_at, self.fired_at_wall = time.monotonic(), time.time()
        self._inject()
        self.done.set()

    def on_tokens(self, _stream: int, count: int) -> None:
        self._tokens_left -= count
        if self._tokens_left <= 0 and not self.done.is_set():
            self()


class LoadGenerator:
    """An async context in which one client repeats each stream of `reference`, a run without faults.

    On exit it waits for the running streams, so that each one is compared in full.
    """

    def __init__(
        self,
        url: str,
        reference: Sequence[StreamResult],
        outcome: StreamCounts | None = None,
        logprobs: int | None = None,
        stagger_s: float = STAGGER_S,
    ) -> None:
        self.timeline = TokenTimeline()
        self.outcome = outcome if outcome is not None else StreamCounts()
        self._reference, self._logprobs, self._stagger_s = reference, logprobs, stagger_s
        self._client = stream_client(url)
        self._last_token_at = [0.0] * len(reference)
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._run_client(index)) for index in range(len(self._reference))]
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        self._stopping = True
        if exc_type is None and self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_TIMEOUT_S)
        stuck = [task for task in self._tasks if not task.done()]
        for task in self._tasks:
            task.cancel()
        results = await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.aclose()
        if exc_type is None:
            if stuck:
                raise TimeoutError(f"{len(stuck)} streams did not finish within {STOP_TIMEOUT_S:g} s")
            for result in results:
                if isinstance(result, BaseException):
                    raise result

    async def _run_client(self, index: int) -> None:
        await asyncio.sleep(index * self._stagger_s)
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
