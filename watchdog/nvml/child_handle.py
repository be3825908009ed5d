"""Starting, observing and killing the NVML child processes (`child_main.py`)."""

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
from pathlib import Path
from typing import Any

from watchdog.nvml.call_page import CallPage, DriverCall, create_page_fd
from watchdog.system import linux
from watchdog.system.logs import log

Message = dict[str, Any]
_MAX_LINE_BYTES = 1 << 20
_archive_lock = threading.Lock()  # children start concurrently and share one archive


@functools.cache
def source_archive_fd() -> int:
    """Return an in-memory zip archive of this package as it was at the first call.

    Children import their code from it, because after an upgrade the installed files may not match their parent.
    """
    package = Path(__file__).parents[1]
    with open(linux.memfd_create("watchdog-code"), "w+b") as file:
        with zipfile.ZipFile(file, "w", strict_timestamps=False) as modules:
            for path in filter(Path.is_file, package.rglob("*.py")):
                modules.write(path, path.relative_to(package.parent))
        file.flush()
        return os.dup(file.fileno())


def spawn_child(
    role: str, arguments: Iterable[str], environment: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], CallPage]:
    """Start a child, or raise OSError. This can block on storage, and the child dies when the calling thread exits."""
    with _archive_lock:
        archive_fd = source_archive_fd()
    python_path = os.pathsep.join(filter(None, (f"/proc/self/fd/{archive_fd}", environment.get("PYTHONPATH"))))
    page_fd = create_page_fd()
    command = [sys.executable, "-P", "-m", "watchdog.nvml.child_main", role]
    try:
        page = CallPage(page_fd)
        process = subprocess.Popen(
            [*command, "--page-fd", str(page_fd), "--parent", str(os.getpid()), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=(page_fd, archive_fd),
            env={**environment, "PYTHONPATH": python_path},
            start_new_session=True,
        )
    finally:
        os.close(page_fd)
    return process, page


class ChildHandle:
    """The parent's non-blocking handle to one child. Use it only from the event loop's thread.

    Until the process has started, it looks like a child that makes no call and completes no cycle.
    """

    def __init__(
        self,
        role: str,
        arguments: Iterable[str],
        environment: Mapping[str, str],
        now: float,
        on_message: Callable[[ChildHandle, Message], None],
        on_exit: Callable[[ChildHandle], None],
    ) -> None:
        """Start the child from a new thread. Raise RuntimeError if no thread can be started."""
        self.role = role
        self.started_at = self.last_cycle_at = now
        self.opened = False  # it has reported that NVML is initialized
        self.gpus: frozenset[str] = frozenset()  # the GPUs that it opened
        self.skip: frozenset[str] = frozenset()  # its skip list at that time
        self.listening: frozenset[str] = frozenset()  # the GPUs whose events it currently receives
        self.killed_at: float | None = None
        self.pid: int | None = None  # stays None if the child is killed while starting
        self.returncode: int | None = None  # stays None if the child could not be started
        self._on_message = on_message
        self._on_exit = on_exit
        self._cycles = 0
        self._partial_line = b""
        self._pending_commands: list[str] = []  # sent once the process has started
        self._process: subprocess.Popen[bytes] | None = None
        self._page: CallPage | None = None  # set together with `pid`, until `close`
        self._loop = asyncio.get_running_loop()
        threading.Thread(
            target=self._spawn_and_wait, args=(arguments, environment), name=f"nvml-{role}", daemon=True
        ).start()

    def current_call(self, now: float) -> DriverCall | None:
        """Return the driver call in progress, and update `last_cycle_at`."""
        if self._page is None:
            return None
        cycles, call = self._page.read()
        if cycles != self._cycles:
            self._cycles, self.last_cycle_at = cycles, now
        return call

    def last_response(self) -> tuple[str, float]:
        return self._page.last_response() if self._page is not None else ("", 0.0)

    def send(self, command: str) -> None:
        """Send a command, ignoring errors: a child that does not read will miss its deadline."""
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
        """Return whether the child is stopped or waiting for a CPU, so that the driver is not causing its delay."""
        if self._page is None:
            return False
        try:
            fields = Path(f"/proc/{self.pid}/stat").read_bytes().rpartition(b")")[2].split()
            state, used_s = fields[0].decode(), (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        except (OSError, IndexError):
            return False
        _, call = self._page.read()
        if call is None:
            return is_cpu_starved(state, used_s, None)
        return is_cpu_starved(state, used_s - call.cpu_s, now - call.started)

    def close(self) -> None:
        """Release the resources of a child that was killed or has exited."""
        if self._page is not None:
            page, self._page = self._page, None
            self._loop.remove_reader(self._stdout.fileno())
            self._close_resources(page)

    def _spawn_and_wait(self, arguments: Iterable[str], environment: Mapping[str, str]) -> None:
        """Run in a thread that lives as long as the child, which would otherwise be killed (see `spawn_child`)."""
        try:
            self._process, page = spawn_child(self.role, arguments, environment)
        except Exception as error:  # always report it, because no replacement starts before `on_exit`
            self._call_in_loop(self._on_spawn_failed, error)
            return
        if self.killed_at is not None:
            self._process.kill()
        self._call_in_loop(self._on_spawned, self._process, page)
        self._call_in_loop(self._on_process_exit, self._process.wait())

    def _call_in_loop(self, callback: Callable[..., None], *args: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed during shutdown
            self._loop.call_soon_threadsafe(callback, *args)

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
                self._read_messages()  # its final output
        self.returncode = status
        self._on_exit(self)


def is_cpu_starved(state: str, cpu_s: float, elapsed_s: float | None) -> bool:
    """Return whether a process lacks CPU time, given its proc(5) state and its CPU use during the current call.

    State R only means runnable. A process that actually ran for most of the call is spinning in the driver.
    """
    if state == "R":
        return elapsed_s is None or cpu_s < elapsed_s / 2
    return state in ("T", "t")


class KilledChildren:
    """Children that were killed but have not exited. One that is stuck in the kernel may survive SIGKILL forever.

    Each has a key: the GPU on which it may be stuck, or else its role. A GPU can block two children of different roles.
    """

    def __init__(self, reap_timeout_s: float, starved_timeout_s: float) -> None:
        self._reap_timeout_s = reap_timeout_s
        self._starved_timeout_s = starved_timeout_s
        self._keys: dict[ChildHandle, str] = {}
        self.abandoned: set[ChildHandle] = set()  # these are replaced without waiting for their exit

    def __contains__(self, key: str) -> bool:
        """Return whether a new child for this key must wait for a killed one to exit."""
        return any(key == child_key and child not in self.abandoned for child, child_key in self._keys.items())

    def add(self, key: str, child: ChildHandle) -> None:
        self._keys[child] = key

    def remove(self, child: ChildHandle) -> None:
        self._keys.pop(child, None)
        self.abandoned.discard(child)

    def stuck_pids(self, now: float) -> dict[str, tuple[int, ...]]:
        """Return the pids that survived SIGKILL, by key. A child that never finished starting does not count."""
        pids: dict[str, tuple[int, ...]] = {}
        for child, key in self._keys.items():
            if child.pid is not None and self._is_stuck(child, now):
                pids[key] = (*pids.get(key, ()), child.pid)
        return pids

    def close(self) -> None:
        for child in self._keys:
            child.close()
        self._keys.clear()

    def _is_stuck(self, child: ChildHandle, now: float) -> bool:
        if child.killed_at is None or now - child.killed_at <= self._reap_timeout_s:
            return False
        return now - child.killed_at > self._starved_timeout_s or not child.is_starved(now)
