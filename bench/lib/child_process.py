"""Child processes that a benchmark or test controls through a pipe."""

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
    """A child process, our end of its pipe, and an event that asks it to stop its current work."""

    process: Any
    pipe: Connection
    stop_event: Any

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return int(self.process.pid)

    def receive(self, timeout_s: float) -> Any:
        """Return the next message. Raise TimeoutError, or EOFError if the child has exited."""
        if not self.pipe.poll(timeout_s):
            raise TimeoutError(f"process {self.pid} sent no message for {timeout_s:g} s")
        return self.pipe.recv()

    def kill(self) -> None:
        self.process.kill()
        self.process.join()


def spawn_child(target: Callable[..., None], *args: Any) -> ChildProcess:
    """Run `target(pipe, stop_event, *args)` in a new interpreter with the current environment."""
    return _start(SPAWN, target, args)


def fork_child(target: Callable[..., None], *args: Any) -> ChildProcess:
    """Like `spawn_child`, but skip a second of imports. All children get the environment of the first call."""
    # Not the main module: every child runs it again, and would warn that it is already imported.
    FORKSERVER.set_forkserver_preload([name for name in sys.modules if name.startswith("bench.")])
    return _start(FORKSERVER, target, args)


def _start(context: Any, target: Callable[..., None], args: tuple[Any, ...]) -> ChildProcess:
    parent_end, child_end = context.Pipe()
    stop_event = context.Event()
    process = context.Process(target=target, args=(child_end, stop_event, *args), daemon=True)
    process.start()
    child_end.close()
    return ChildProcess(process, parent_end, stop_event)
