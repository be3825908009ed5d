"""An API server's sandboxes. Each runs one job at a time, so ending one affects no other request."""

import asyncio
import contextlib
import os
import pickle
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable, Hashable
from typing import Any

import psutil
import structlog

from elastic_daemon.frontend.sandbox.jobs import LENGTH, Job, Outcome, SandboxLimits, encode_frame
from elastic_daemon.frontend.sandbox.launcher import SandboxZygote, ZygoteHandle
from elastic_daemon.frontend.sandbox.process import (
    CPU_TIME_SIGNAL,
    EXIT_OUT_OF_MEMORY,
    WALL_TIME_FACTOR,
    WALL_TIME_SIGNAL,
)
from elastic_daemon.frontend.sandbox.scheduling import Scheduler, Ticket
from elastic_daemon.frontend.sandbox.zygote import NUMBER
from elastic_daemon.node.processes.exit_status import describe_wait_status

log = structlog.get_logger(__name__)

MAX_SANDBOXES = min(max(len(os.sched_getaffinity(0)), 4), 16)
"""Without the spare ones of `scheduling.py`."""

CHECK_INTERVAL_S = 0.05
RETRY_DELAYS_S = (0.05, 0.5, 2.0)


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

    def __init__(self, zygote: ZygoteHandle) -> None:
        self.zygote = zygote
        self._process: psutil.Process | None = None
        self._began, self._cpu_before_s = 0.0, 0.0
        with contextlib.ExitStack() as theirs, contextlib.ExitStack() as ours:
            pairs = []
            for kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET):
                near, far = socket.socketpair(type=kind)
                pairs.append((ours.enter_context(near), theirs.enter_context(far).fileno()))
                near.setblocking(False)
            (self._jobs, self._status), fds = zip(*pairs, strict=True)
            socket.send_fds(zygote.socket, [b"\0"], fds)
            self.close = ours.pop_all().close

    @property
    def has_exited(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            self._status.recv(1, socket.MSG_PEEK)
            return True
        return False

    async def run(self, frame: bytes) -> tuple[Outcome, bool]:
        """Return the outcome, and whether the sandbox takes another job. Raise ConnectionError if it exits."""
        if self._process is None:
            if (pid := await self.receive_number()) is None:
                raise ConnectionResetError
            with contextlib.suppress(psutil.Error):
                self._process = psutil.Process(pid)
        self._began, self._cpu_before_s = time.monotonic(), self._get_cpu_s()
        await asyncio.get_running_loop().sock_sendall(self._jobs, frame)
        (length,) = LENGTH.unpack(await self._receive(LENGTH.size))
        reply = await self._receive(length + 1)
        return pickle.loads(reply), bool(reply[-1])

    def check(self) -> float:
        """Return the time that the job has used. Kill a stopped sandbox, whose own timers would never end it."""
        if self._process is None:
            return 0.0
        with contextlib.suppress(psutil.Error):
            if self._process.status() == psutil.STATUS_STOPPED:
                self._process.kill()
        return max(self._get_cpu_s() - self._cpu_before_s, (time.monotonic() - self._began) / WALL_TIME_FACTOR)

    async def receive_number(self) -> int | None:
        """Return the sandbox's pid, and on the next call its wait status. None means that the zygote sends none."""
        with contextlib.suppress(ConnectionError):
            if data := await asyncio.get_running_loop().sock_recv(self._status, NUMBER.size):
                return int(NUMBER.unpack(data)[0])
        return None

    def _get_cpu_s(self) -> float:
        with contextlib.suppress(psutil.Error):
            return 0.0 if self._process is None else float(sum(self._process.cpu_times()[:2]))
        return 0.0

    async def _receive(self, size: int) -> bytearray:
        rest = memoryview(data := bytearray(size))
        while rest:
            if not (count := await asyncio.get_running_loop().sock_recv_into(self._jobs, rest)):
                raise ConnectionResetError
            rest = rest[count:]
        return data


class SandboxPool:
    """Starts sandboxes on demand and reuses them. `limits` may be replaced. Create this in the event loop."""

    def __init__(self, launcher: socket.socket, limits: SandboxLimits) -> None:
        """The node's zygote takes requests for a sandbox zygote on `launcher`."""
        self._zygote, self.limits = SandboxZygote(launcher), limits
        self._idle: list[_Sandbox] = []  # the last one has the warmest caches
        self._scheduler = Scheduler(MAX_SANDBOXES)
        self._turns: dict[Ticket, asyncio.Future[None]] = {}
        self._attempts: dict[Ticket, tuple[_Sandbox, asyncio.Timeout]] = {}
        self._check_timer: asyncio.TimerHandle | None = None

    @property
    def num_waiting(self) -> int:
        return self._scheduler.num_waiting

    async def run(self, activity: str, function: Callable[..., Any], *args: Any, client: Hashable = None) -> Any:
        """Return `function(state, *args)` from a sandbox, or raise its error. Cancelling this kills the sandbox.

        `activity`, such as "compiling the grammar", begins the message of JobTooExpensiveError.
        """
        frame = encode_frame(limits := self.limits, Job(function, args))
        ticket, outcome, failures = Ticket(client, activity, len(frame)), None, 0
        while outcome is None:
            try:
                async with self._take_turn(ticket):
                    outcome = await self._attempt(ticket, frame, limits)
            except SandboxUnavailableError:  # its zygote may have died
                if (failures := failures + 1) > len(RETRY_DELAYS_S):
                    raise
                await asyncio.sleep(RETRY_DELAYS_S[failures - 1])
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

    @contextlib.asynccontextmanager
    async def _take_turn(self, ticket: Ticket) -> AsyncIterator[None]:
        turn = self._turns[ticket] = asyncio.get_running_loop().create_future()
        self._scheduler.add(ticket)
        try:
            self._start_jobs()
            await turn
            yield
        finally:
            del self._turns[ticket]
            self._scheduler.remove(ticket)
            self._start_jobs()

    def _start_jobs(self) -> None:
        while (ticket := self._scheduler.start_next()) is not None:
            if not self._turns[ticket].done():  # otherwise it was cancelled, and is about to leave
                self._turns[ticket].set_result(None)
        if self._check_timer is None and self._turns:
            self._check_timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check_jobs)

    def _check_jobs(self) -> None:
        self._check_timer = None
        for ticket, (sandbox, _) in self._attempts.items():
            ticket.used_s = max(ticket.used_s, sandbox.check())
        if (ticket_to_end := self._scheduler.find_job_to_preempt()) in self._attempts:
            self._attempts[ticket_to_end][1].reschedule(0.0)
        self._start_jobs()

    async def _attempt(self, ticket: Ticket, frame: bytes, limits: SandboxLimits) -> Outcome | None:
        """Return None if the job had to give way."""
        sandbox, is_reusable = self._acquire(ticket.activity), False
        try:
            async with asyncio.timeout(None) as preemption:
                self._attempts[ticket] = sandbox, preemption
                outcome, is_reusable = await sandbox.run(frame)
            return outcome
        except TimeoutError:
            return None
        except ConnectionError:
            del self._attempts[ticket]
            error = explain_exit(await sandbox.receive_number(), ticket.activity, limits)
            log.info("sandbox_ended", reason=str(error))
            raise error from None
        finally:
            self._attempts.pop(ticket, None)
            if is_reusable and len(self._idle) < MAX_SANDBOXES:
                self._idle.append(sandbox)
            else:
                sandbox.close()

    def _acquire(self, activity: str) -> _Sandbox:
        zygote = self._zygote.handle
        while self._idle:
            if (sandbox := self._idle.pop()).zygote is zygote and not sandbox.has_exited:
                return sandbox
            sandbox.close()
        with contextlib.suppress(OSError):
            if zygote is not None:
                return _Sandbox(zygote)
        raise explain_exit(None, activity, self.limits)
