"""The parent's handle on one process that calls NVML (nvml_child.py): its pipe, its call page, its end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from watchdog.call_page import CallPage, create_page_fd
from watchdog.logs import log
from watchdog.own_code import archive
from watchdog.threads import run_on_during_starts

Message = dict[str, Any]
_LONGEST_LINE = 1 << 20
_archiving = threading.Lock()
"""Children start at the same time, and one archive is for all."""


@dataclass(frozen=True)
class Call:
    """The driver call that a child is in. `gpu` is empty when it concerns none."""

    gpu: str
    name: str
    started: float


def launch(
    role: str, arguments: Iterable[str], environment: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], CallPage]:
    """Waits for the storage that Python is on. The process is killed when the calling thread ends. Raises OSError."""
    run_on_during_starts()
    with _archiving:
        code = archive()
    search = os.pathsep.join(filter(None, (f"/proc/self/fd/{code}", environment.get("PYTHONPATH"))))
    fd = create_page_fd()
    own = ("--page-fd", str(fd), "--parent", str(os.getpid()))
    try:
        page = CallPage(fd)
        process = subprocess.Popen(
            [*(sys.executable, "-P", "-m", "watchdog.nvml_child", role), *own, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(fd, code),
            env={**environment, "PYTHONPATH": search},
            start_new_session=True,
        )
    finally:
        os.close(fd)
    return process, page


class Child:
    """One process, from before its start to its end. All methods but `_keep` belong to the event loop's thread; none
    waits. Until the process is there, it is a child that makes no call and does not turn."""

    def __init__(
        self,
        role: str,
        arguments: Iterable[str],
        environment: Mapping[str, str],
        now: float,
        on_message: Callable[[Child, Message], None],
        on_exit: Callable[[Child], None],
    ) -> None:
        """`role` is events or poll. Raises RuntimeError when no thread can be started."""
        self.role = role
        self.started = self.cycled = now
        self.opened = False
        """It has initialised NVML and said so."""
        self.gpus: frozenset[str] = frozenset()
        """That it has opened."""
        self.skip: frozenset[str] = frozenset()
        """That it was told to leave alone then."""
        self.listening: frozenset[str] = frozenset()
        """Those of them whose events it waits for now."""
        self.killed: float | None = None
        self.pid: int | None = None
        """None while it is being started, and for ever if it was killed meanwhile."""
        self.ended: int | None = None
        """Its return code, once it has ended. None if it could not be started."""
        self._on_message = on_message
        self._on_exit = on_exit
        self._cycles = 0
        self._rest = b""
        self._orders: list[str] = []
        """What it was told before it could hear."""
        self._process: subprocess.Popen[bytes] | None = None
        self._page: CallPage | None = None
        """From when it has a `pid` until it is closed."""
        self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._keep, args=(arguments, environment), name=f"nvml-{role}", daemon=True).start()

    def call(self, now: float) -> Call | None:
        """The driver call that it is in now. Also notes that it has turned since the last look."""
        if self._page is None:
            return None
        page = self._page.read()
        if page.cycles != self._cycles:
            self._cycles, self.cycled = page.cycles, now
        return Call(page.gpu, page.name, page.started) if page.started is not None else None

    def answered(self) -> tuple[str, float]:
        """The GPU that the driver has told it of last, and when; an empty name before the first."""
        return self._page.answered() if self._page is not None else ("", 0.0)

    def tell(self, command: str) -> None:
        """One line for it. A child that does not read is dealt with by its deadline."""
        if self._page is None:
            self._orders.append(command)
            return
        with contextlib.suppress(OSError):
            os.write(self._stdin.fileno(), command.encode() + b"\n")

    def kill(self, now: float) -> None:
        if self.killed is None:
            self.killed = now
            if self._process is not None:
                self._process.kill()

    def starved(self, now: float) -> bool:
        """It is late and the driver is not to blame: it waits for a processor, or was stopped."""
        if self._page is None:
            return False
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_bytes().rpartition(b")")[2].split()
            state, used_s = fields[0].decode(), (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        except (OSError, IndexError):
            return False
        call = self._page.read()
        return is_starved(state, used_s - call.cpu_s, None if call.started is None else now - call.started)

    def close(self) -> None:
        """Let go of one that was killed or has ended."""
        if self._page is not None:
            page, self._page = self._page, None
            self._loop.remove_reader(self._stdout.fileno())
            self._release(page)

    def _keep(self, arguments: Iterable[str], environment: Mapping[str, str]) -> None:
        """In a thread of its own, since the start waits for storage. The process dies with the thread that has started
        it, so that stays to its end."""
        try:
            self._process, page = launch(self.role, arguments, environment)
        except Exception as error:  # whatever it is: no other child is started before this one has ended
            self._in_loop(self._not_started, error)
            return
        if self.killed is not None:
            self._process.kill()
        self._in_loop(self._adopt, self._process, page)
        self._in_loop(self._ended, self._process.wait())

    def _in_loop(self, call: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: the watchdog ends
            self._loop.call_soon_threadsafe(call, *arguments)

    def _not_started(self, error: Exception) -> None:
        log.error("nvml_child_not_started", role=self.role, error=str(error) or type(error).__name__)
        self._on_exit(self)

    def _adopt(self, process: subprocess.Popen[bytes], page: CallPage) -> None:
        assert process.stdin is not None and process.stdout is not None
        self._stdin, self._stdout = process.stdin, process.stdout
        if self.killed is not None:
            self._release(page)
            return
        self.pid, self._page = process.pid, page
        os.set_blocking(self._stdout.fileno(), False)
        os.set_blocking(self._stdin.fileno(), False)
        self._loop.add_reader(self._stdout.fileno(), self._read)
        for command in self._orders:
            self.tell(command)

    def _release(self, page: CallPage) -> None:
        for pipe in (self._stdin, self._stdout):
            with contextlib.suppress(OSError):
                pipe.close()
        page.close()

    def _read(self) -> None:
        try:
            chunk = os.read(self._stdout.fileno(), 1 << 16)
        except BlockingIOError:
            return
        if not chunk:
            self._loop.remove_reader(self._stdout.fileno())
            return
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        if len(self._rest) > _LONGEST_LINE:
            self._rest = b""
        for line in lines:
            try:
                message = json.loads(line)
            except ValueError:
                log.warning("nvml_child_unreadable", pid=self.pid, line=line[:200].decode(errors="replace"))
                continue
            if self.killed is None:
                self.opened = self.opened or message["t"] == "opened"
                self._on_message(self, message)

    def _ended(self, status: int) -> None:
        if self._page is not None:
            with contextlib.suppress(OSError):
                self._read()  # what it wrote last
        self.ended = status
        self._on_exit(self)


def is_starved(state: str, used_s: float, called_s: float | None) -> bool:
    """By the state of a process (proc(5)), and the CPU time it has used since its call began so long ago.

    R says that it could run, not that it does. One that has run for most of that time is in a driver that spins.
    """
    if state == "R":
        return called_s is None or used_s < called_s / 2
    return state in ("T", "t")
