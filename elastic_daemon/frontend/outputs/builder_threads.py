"""Runs the long steps of vLLM's response builders in threads, which the interpreter preempts for the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from elastic_daemon.frontend.requests.cost import TIME_SLICE_S

SWITCH_INTERVAL_S = 0.0005
"""The event loop waits this long for the GIL after each system call. Python's 5 ms add up to seconds per token."""

_THREADS = ThreadPoolExecutor(4, "response-builder")


def _submit[T](function: Callable[..., T], *args: Any) -> Future[T]:
    return _THREADS.submit(contextvars.copy_context().run, function, *args)


async def run_in_thread[T](function: Callable[..., T], *args: Any) -> T:
    return await asyncio.wrap_future(_submit(function, *args))


class _Feed:
    """The outputs as a builder sees them: each request for one suspends it, without involving the event loop."""

    def __aiter__(self) -> _Feed:
        return self

    def __anext__(self) -> _Feed:
        return self

    def __await__(self) -> Generator[_Feed, Any, Any]:
        return (yield self)


class _Builder:
    """A generator of chunks that awaits only its outputs, and can therefore be advanced by any thread."""

    def __init__(self, make_chunks: Callable[[Any], AsyncIterator[Any]]) -> None:
        self._feed = _Feed()
        self._steps = self._collect(make_chunks(self._feed))
        self.chunks: list[Any] = []
        self.is_finished = False
        self.error: BaseException | None = None

    async def _collect(self, chunks: AsyncIterator[Any]) -> None:
        async for chunk in chunks:
            self.chunks.append(chunk)

    def advance(self, output: Any) -> float:
        """Pass an output or an exception, run until the next one is needed, and return the CPU time."""
        started = time.thread_time()
        try:
            awaited = self._steps.throw(output) if isinstance(output, BaseException) else self._steps.send(output)
            assert awaited is self._feed
        except StopIteration:
            self.is_finished = True
        except (Exception, asyncio.CancelledError) as error:
            self.is_finished, self.error = True, error
        return time.thread_time() - started

    def cancel(self, *_: object) -> None:
        if not self.is_finished:
            with contextlib.suppress(StopIteration, asyncio.CancelledError):
                self._steps.throw(asyncio.CancelledError())


async def build_stream[T](
    make_chunks: Callable[[Any], AsyncIterator[T]], outputs: AsyncGenerator[Any], is_large: Callable[[Any], bool]
) -> AsyncGenerator[T]:
    """Yield the chunks of `make_chunks(outputs)`.

    A thread takes each large output, and each that follows a slow one: a tool parser rereads all earlier text.
    `is_large` also gets the exception that ends the outputs.
    """
    builder = _Builder(make_chunks)
    job: Future[float] | None = None
    try:
        step_s = busy_s = builder.advance(None)
        while True:
            chunks, builder.chunks = builder.chunks, []
            for chunk in chunks:
                started = time.monotonic()
                yield chunk
                if (busy_s := busy_s + time.monotonic() - started) > TIME_SLICE_S:
                    busy_s = 0.0
                    await asyncio.sleep(0)  # sending suspends only if the client is behind
            if builder.error is not None:
                raise builder.error
            if builder.is_finished:
                return
            try:
                output = await anext(outputs)
            except Exception as error:  # including the end of the outputs
                output = error
            if step_s > TIME_SLICE_S or is_large(output):
                step_s = await asyncio.wrap_future(job := _submit(builder.advance, output))
            else:
                busy_s += (step_s := builder.advance(output))
    finally:
        if job is None:
            builder.cancel()
        else:
            job.add_done_callback(builder.cancel)
        await outputs.aclose()
