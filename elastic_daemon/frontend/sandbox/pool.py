"""An API server's sandboxes. Each runs one job at a time, so ending one affects no other request."""

import asyncio
import contextlib
import os
import pickle
import signal
import socket
from collections.abc import Callable
from typing import Any

import structlog

from elastic_daemon.frontend.sandbox.jobs import LENGTH, Job, Outcome, SandboxLimits, encode_frame
from elastic_daemon.frontend.sandbox.process import (
    CPU_TIME_SIGNAL,
    EXIT_OUT_OF_MEMORY,
    WALL_TIME_FACTOR,
    WALL_TIME_SIGNAL,
)
from elastic_daemon.frontend.sandbox.zygote import WAIT_STATUS
from elastic_daemon.node.processes.exit_status import describe_wait_status

log = structlog.get_logger(__name__)

MAX_SANDBOXES = min(max(len(os.sched_getaffinity(0)), 4), 16)
"""More than the CPUs of a small node, so that a few slow jobs do not make all others wait."""


class JobTooExpensiveError(Exception):
    """The job exceeded a limit or crashed. The same job would do so again."""


class SandboxUnavailableError(Exception):
    """No sandbox could start, or something else killed it."""


def explain_exit(status: int | None, activity: str, limits: SandboxLimits) -> Exception:
    """Return the error for a job whose sandbox ended with this wait status, or did not start."""
    if status is None:
        return SandboxUnavailableError(f"no process could be started for {activity}")
    memory = f"more than {limits.memory_bytes >> 20} MiB of memory (see --max-request-memory)"
    causes = {
        -CPU_TIME_SIGNAL: f"takes more than {limits.cpu_s:g} s of CPU time (see --max-request-cpu)",
        -WALL_TIME_SIGNAL: f"takes more than {WALL_TIME_FACTOR * limits.cpu_s:g} s",
        EXIT_OUT_OF_MEMORY: f"takes {memory}",
        -signal.SIGABRT: f"was aborted, probably because it takes {memory}",  # as Rust does when an allocation fails
        -signal.SIGSEGV: "crashes the library that does it, probably because the input is nested too deeply",
    }
    if (cause := causes.get(os.waitstatus_to_exitcode(status))) is None:
        return SandboxUnavailableError(f"the process that was {activity} ended: {describe_wait_status(status)}")
    return JobTooExpensiveError(f"{activity} {cause}")


class _Sandbox:
    """The sockets to one sandbox. Closing them kills it."""

    def __init__(self, zygote: socket.socket) -> None:
        with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
            pairs = []
            for _ in range(2):
                near, far = socket.socketpair()
                pairs.append((ours.enter_context(near), theirs.enter_context(far).fileno()))
                near.setblocking(False)
            (self._jobs, self._status), fds = zip(*pairs, strict=True)
            socket.send_fds(zygote, [b"\0"], fds)
            self.close = ours.pop_all().close

    @property
    def has_exited(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            self._status.recv(1, socket.MSG_PEEK)
            return True
        return False

    async def run(self, limits: SandboxLimits, job: Job) -> tuple[Outcome, bool]:
        """Return the outcome, and whether the sandbox takes another job. Raise ConnectionError if it exits."""
        await asyncio.get_running_loop().sock_sendall(self._jobs, encode_frame(limits, job))
        (length,) = LENGTH.unpack(await self._receive(LENGTH.size))
        reply = await self._receive(length + 1)
        return pickle.loads(reply), bool(reply[-1])

    async def wait_for_exit(self) -> int | None:
        data = await asyncio.get_running_loop().sock_recv(self._status, WAIT_STATUS.size)
        return WAIT_STATUS.unpack(data)[0] if data else None

    async def _receive(self, size: int) -> bytearray:
        rest = memoryview(data := bytearray(size))
        while rest:
            if not (count := await asyncio.get_running_loop().sock_recv_into(self._jobs, rest)):
                raise ConnectionResetError
            rest = rest[count:]
        return data


class SandboxPool:
    """Starts sandboxes on demand and reuses them. `limits` may be replaced."""

    def __init__(self, zygote: socket.socket, limits: SandboxLimits) -> None:
        self._zygote, self.limits = zygote, limits
        self._idle: list[_Sandbox] = []  # the last one has the warmest caches
        self._slots = asyncio.Semaphore(MAX_SANDBOXES)

    async def run(self, activity: str, function: Callable[..., Any], *args: Any) -> Any:
        """Return `function(state, *args)` from a sandbox, or raise its error. Cancelling this kills the sandbox.

        `activity`, such as "compiling the grammar", begins the message of JobTooExpensiveError.
        """
        async with self._slots:
            sandbox, limits, is_reusable = self._acquire(activity), self.limits, False
            try:
                outcome, is_reusable = await sandbox.run(limits, Job(function, args))
            except ConnectionError:
                error = explain_exit(await sandbox.wait_for_exit(), activity, limits)
                log.info("sandbox_ended", reason=str(error))
                raise error from None
            finally:
                if is_reusable:
                    self._idle.append(sandbox)
                else:
                    sandbox.close()
        if outcome.error is not None:
            try:
                raise outcome.error
            finally:
                del outcome  # or the error, its traceback and the arguments would be a cycle
        return outcome.result

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()
        self._zygote.close()

    def _acquire(self, activity: str) -> _Sandbox:
        while self._idle:
            if not (sandbox := self._idle.pop()).has_exited:
                return sandbox
            sandbox.close()
        try:
            return _Sandbox(self._zygote)
        except ConnectionError:  # only a new API server can fork another zygote
            log.error("sandbox_zygote_exited")
            os._exit(1)
        except OSError as error:
            raise explain_exit(None, activity, self.limits) from error
