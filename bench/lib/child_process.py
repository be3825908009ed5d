"""Processes of a benchmark or a test that do as they are told, and may be killed."""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

SPAWN = multiprocessing.get_context("spawn")
FORKSERVER = multiprocessing.get_context("forkserver")


@dataclass(frozen=True)
class ChildProcess:
    """`orders`: our end of a pipe; `void`: an event that says that its group, or what it does now, has ended."""

    process: Any
    pipe: Connection
    stop_event: Any

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return int(self.process.pid)

    def receive(self, timeout_s: float) -> Any:
        """What it sends next. Raises TimeoutError, and EOFError if it has ended."""
        if not self.pipe.poll(timeout_s):
            raise TimeoutError(f"process {self.pid} has said nothing for {timeout_s:g} s")
        return self.pipe.recv()

    def kill(self) -> None:
        self.process.kill()
        self.process.join()


def spawn_child(target: Callable[..., None], *arguments: Any) -> ChildProcess:
    """A process that runs `body(orders, void, *arguments)`, with the environment of this one as it is now."""
    return _start(SPAWN, target, arguments)


def fork_child(target: Callable[..., None], *arguments: Any) -> ChildProcess:
    """The same without a second of imports, but with the environment of the first call."""
    # Not the main module itself: each fork runs that again, and would warn that it is there already.
    FORKSERVER.set_forkserver_preload([name for name in sys.modules if name.startswith("bench.")])
    return _start(FORKSERVER, target, arguments)


def _start(context: Any, target: Callable[..., None], arguments: tuple[Any, ...]) -> ChildProcess:
    ours, theirs = context.Pipe()
    void = context.Event()
    process = context.Process(target=target, args=(theirs, void, *arguments), daemon=True)
    process.start()
    theirs.close()
    return ChildProcess(process, ours, void)
