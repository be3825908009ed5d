"""Processes of a benchmark or a test that do as they are told, and may be killed."""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

SPAWN = multiprocessing.get_context("spawn")
FORKS = multiprocessing.get_context("forkserver")


@dataclass(frozen=True)
class Member:
    """`orders`: our end of a pipe; `void`: an event that says that its group, or what it does now, has ended."""

    process: Any
    orders: Connection
    void: Any

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return int(self.process.pid)

    def said(self, within_s: float) -> Any:
        """What it sends next. Raises TimeoutError, and EOFError if it has ended."""
        if not self.orders.poll(within_s):
            raise TimeoutError(f"process {self.pid} has said nothing for {within_s:g} s")
        return self.orders.recv()

    def kill(self) -> None:
        self.process.kill()
        self.process.join()


def start(body: Callable[..., None], *arguments: Any) -> Member:
    """A process that runs `body(orders, void, *arguments)`, with the environment of this one as it is now."""
    return _start(SPAWN, body, arguments)


def fork(body: Callable[..., None], *arguments: Any) -> Member:
    """The same without a second of imports, but with the environment of the first call."""
    # Not the main module itself: each fork runs that again, and would warn that it is there already.
    FORKS.set_forkserver_preload([name for name in sys.modules if name.startswith("bench.")])
    return _start(FORKS, body, arguments)


def _start(context: Any, body: Callable[..., None], arguments: tuple[Any, ...]) -> Member:
    ours, theirs = context.Pipe()
    void = context.Event()
    process = context.Process(target=body, args=(theirs, void, *arguments), daemon=True)
    process.start()
    theirs.close()
    return Member(process, ours, void)
