"""Children that were killed and have not ended. One that is stuck in the kernel survives SIGKILL, maybe for ever.

The parent's handle on one process that calls NVML (nvml_child.py): its pipe, its call page, its end.

The watchdog's code for its children. After an upgrade, those from the files might not understand their parent.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import subprocess
import sys
import threading
import zipfile
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.system import linux
from watchdog.system.logs import log
from watchdog.system.threads import disable_blocking_vfork


@functools.cache
def source_archive_fd() -> int:
    """A descriptor of the modules as they were at the first call, in a form that Python imports. Raises OSError."""
    package = Path(__file__).parents[1]
    with open(linux.memfd_create("watchdog-code"), "w+b") as file:
        with zipfile.ZipFile(file, "w", strict_timestamps=False) as modules:
            for path in filter(Path.is_file, package.rglob("*.py")):
                modules.write(path, path.relative_to(package.parent))
        file.flush()
        return os.dup(file.fileno())


Message = dict[str, Any]
_MAX_LINE_BYTES = 1 << 20
_archive_lock = threading.Lock()
"""Children start at the same time, and one archive is for all."""


@dataclass(frozen=True)
class DriverCall:
    """The driver call that a child is in. `gpu` is empty when it concerns none."""

    gpu: str
    name: str
    started: float


def spawn_child(
    role: str, arguments: Iterable[str], environment: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], CallPage]:
    """Waits for the storage that Python is on. The process is killed when the calling thread ends. Raises OSError."""
    disable_blocking_vfork()
    with _archive_lock:
        code = source_archive_fd()
    search = os.pathsep.join(filter(None, (f"/proc/self/fd/{code}", environment.get("PYTHONPATH"))))
    fd = create_page_fd()
    own = ("--page-fd", str(fd), "--parent", str(os.getpid()))
    try:
        page = CallPage(fd)
        process = subprocess.Popen(
            [*(sys.executable, "-P", "-m", "watchdog.nvml.child_main", role), *own, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(fd, code),
            env={**environment, "PYTHONPATH": search},
            start_new_session=True,
        )
    finally:
        os.close(fd)
    return process, page


class ChildHandle:
    """One process, from before its start to its end. All methods but `_spawn_and_wait` belong to the event loop's
    thread; none waits. Until the process is there, it is a child that makes no call and does not turn."""

    def __init__(
        self,
        role: str,
        arguments: Iterable[str],
        environment: Mapping[str, str],
        now: float,
        on_message: Callable[[ChildHandle, Message], None],
        on_exit: Callable[[ChildHandle], None],
    ) -> None:
        """`role` is events or poll. Raises RuntimeError when no thread can be started."""
        self.role = role
        self.started_at = self.last_cycle_at = now
        self.opened = False
        """It has initialised NVML and said so."""
        self.gpus: frozenset[str] = frozenset()
        """That it has opened."""
        self.skip: frozenset[str] = frozenset()
        """That it was told to leave alone then."""
        self.listening: frozenset[str] = frozenset()
        """Those of them whose events it waits for now."""
        self.killed_at: float | None = None
        self.pid: int | None = None
        """None while it is being started, and for ever if it was killed meanwhile."""
        self.returncode: int | None = None
        """Its return code, once it has ended. None if it could not be started."""
        self._on_message = on_message
        self._on_exit = on_exit
        self._cycles = 0
        self._partial_line = b""
        self._pending_commands: list[str] = []
        """What it was told before it could hear."""
        self._process: subprocess.Popen[bytes] | None = None
        self._page: CallPage | None = None
        """From when it has a `pid` until it is closed."""
        self._loop = asyncio.get_running_loop()
        threading.Thread(
            target=self._spawn_and_wait, args=(arguments, environment), name=f"nvml-{role}", daemon=True
        ).start()

    def current_call(self, now: float) -> DriverCall | None:
        """The driver call that it is in now. Also notes that it has turned since the last look."""
        if self._page is None:
            return None
        page = self._page.read()
        if page.cycles != self._cycles:
            self._cycles, self.last_cycle_at = page.cycles, now
        return DriverCall(page.gpu, page.name, page.started) if page.started is not None else None

    def last_response(self) -> tuple[str, float]:
        """The GPU that the driver has told it of last, and when; an empty name before the first."""
        return self._page.last_response() if self._page is not None else ("", 0.0)

    def send(self, command: str) -> None:
        """One line for it. A child that does not read is dealt with by its deadline."""
        if self._page is None:
            self._pending_commands.append(command)
            return
        with contextlib.suppress(OSError):
            os.write(self._stdin.fileno(), command.encode() + b"\n")

    def kill(self, now: float) -> None:
        if self.killed_at is None:
            self.killed_at = now
            if self._process is not None:
                self._process.kill()

    def is_starved(self, now: float) -> bool:
        """It is late and the driver is not to blame: it waits for a processor, or was stopped."""
        if self._page is None:
            return False
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_bytes().rpartition(b")")[2].split()
            state, used_s = fields[0].decode(), (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        except (OSError, IndexError):
            return False
        call = self._page.read()
        return is_cpu_starved(state, used_s - call.cpu_s, None if call.started is None else now - call.started)

    def close(self) -> None:
        """Let go of one that was killed or has ended."""
        if self._page is not None:
            page, self._page = self._page, None
            self._loop.remove_reader(self._stdout.fileno())
            self._close_resources(page)

    def _spawn_and_wait(self, arguments: Iterable[str], environment: Mapping[str, str]) -> None:
        """In a thread of its own, since the start waits for storage. The process dies with the thread that has started
        it, so that stays to its end."""
        try:
            self._process, page = spawn_child(self.role, arguments, environment)
        except Exception as error:  # whatever it is: no other child is started before this one has ended
            self._call_in_loop(self._on_spawn_failed, error)
            return
        if self.killed_at is not None:
            self._process.kill()
        self._call_in_loop(self._on_spawned, self._process, page)
        self._call_in_loop(self._on_process_exit, self._process.wait())

    def _call_in_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: the watchdog ends
            self._loop.call_soon_threadsafe(callback, *arguments)

    def _on_spawn_failed(self, error: Exception) -> None:
        log.error("nvml_child_not_started", role=self.role, error=str(error) or type(error).__name__)
        self._on_exit(self)

    def _on_spawned(self, process: subprocess.Popen[bytes], page: CallPage) -> None:
        assert process.stdin is not None and process.stdout is not None
        self._stdin, self._stdout = process.stdin, process.stdout
        if self.killed_at is not None:
            self._close_resources(page)
            return
        self.pid, self._page = process.pid, page
        os.set_blocking(self._stdout.fileno(), False)
        os.set_blocking(self._stdin.fileno(), False)
        self._loop.add_reader(self._stdout.fileno(), self._read_messages)
        for command in self._pending_commands:
            self.send(command)

    def _close_resources(self, page: CallPage) -> None:
        for pipe in (self._stdin, self._stdout):
            with contextlib.suppress(OSError):
                pipe.close()
        page.close()

    def _read_messages(self) -> None:
        try:
            chunk = os.read(self._stdout.fileno(), 1 << 16)
        except BlockingIOError:
            return
        if not chunk:
            self._loop.remove_reader(self._stdout.fileno())
            return
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        if len(self._partial_line) > _MAX_LINE_BYTES:
            self._partial_line = b""
        for line in lines:
            try:
                message = json.loads(line)
            except ValueError:
                log.warning("nvml_child_unreadable", pid=self.pid, line=line[:200].decode(errors="replace"))
                continue
            if self.killed_at is None:
                self.opened = self.opened or message["t"] == "opened"
                self._on_message(self, message)

    def _on_process_exit(self, status: int) -> None:
        if self._page is not None:
            with contextlib.suppress(OSError):
                self._read_messages()  # what it wrote last
        self.returncode = status
        self._on_exit(self)


def is_cpu_starved(state: str, cpu_s: float, elapsed_s: float | None) -> bool:
    """By the state of a process (proc(5)), and the CPU time it has used since its call began so long ago.

    R says that it could run, not that it does. One that has run for most of that time is in a driver that spins.
    """
    if state == "R":
        return elapsed_s is None or cpu_s < elapsed_s / 2
    return state in ("T", "t")


class KilledChildren:
    """By the GPU that they may be stuck at, or by their role where it is none. All are kept: two children of different
    roles can be caught by one GPU."""

    def __init__(self, reap_timeout_s: float, starved_timeout_s: float) -> None:
        """`reap_timeout_s`: a child that is there so long after SIGKILL is stuck; `starved_timeout_s`: also one without
        a processor."""
        self._reap_timeout_s = reap_timeout_s
        self._starved_timeout_s = starved_timeout_s
        self._children: list[tuple[str, ChildHandle]] = []
        self.abandoned: set[ChildHandle] = set()
        """Those of them whose end nobody waits for."""

    def __contains__(self, key: str) -> bool:
        """A child that was killed there has not ended: no other may go there."""
        return any(one == key and child not in self.abandoned for one, child in self._children)

    def add(self, key: str, child: ChildHandle) -> None:
        self._children.append((key, child))

    def remove(self, child: ChildHandle) -> None:
        """It has ended."""
        self._children = [(key, one) for key, one in self._children if one is not child]
        self.abandoned.discard(child)

    def stuck_pids(self, now: float) -> dict[str, tuple[int, ...]]:
        """Pids of those that survived SIGKILL. One whose start hangs has none, and says nothing of its GPU."""
        found: dict[str, tuple[int, ...]] = {}
        for key, child in self._children:
            if child.pid is not None and self._is_stuck(child, now):
                found[key] = (*found.get(key, ()), child.pid)
        return found

    def close(self) -> None:
        """Let go of them all."""
        for _, child in self._children:
            child.close()
        self._children.clear()

    def _is_stuck(self, child: ChildHandle, now: float) -> bool:
        if child.killed_at is None or now - child.killed_at <= self._reap_timeout_s:
            return False
        return now - child.killed_at > self._starved_timeout_s or not child.is_starved(now)
