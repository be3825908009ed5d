"""A fork server that has already imported vLLM, so that a test daemon serves after 5 seconds instead of 25.

`start(module, ...)` behaves like `python -m module ...` in a new process, except that imports are already in memory.
The same holds for the daemons and zygotes that such a program starts. Tests of startup, of memory use, and of
environment variables that libraries read on import must start a real interpreter instead.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import types
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NoReturn

from elastic_daemon.cli.drill.process import MODULE, Launcher, spawn
from elastic_daemon.node.processes import launcher
from elastic_daemon.node.processes.startup import set_process_title
from tests.support.environment import SETTINGS
from watchdog.system import linux
from watchdog.system.linux import die_with_parent

READY_TIMEOUT_S = 180.0
SOCKET_VARIABLE = "TESTS_FORK_SERVER"
"""Names the socket of a fork server that all pytest workers share. scripts/test.sh starts one."""
FORKED_MODULES = ("elastic_daemon.cli", "elastic_daemon.node.zygote.process")
"""A forked program that runs one of these with `python -m` gets a fork too."""
XDIST_WORKER = "import sys;exec(eval(sys.stdin.readline()))"
"""The `python -c` argument with which pytest-xdist starts a worker."""


class ForkedProcess:
    """A child of the fork server, with the interface of `subprocess.Popen`."""

    def __init__(self, client: Client, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._client = client
        self._pidfd = linux.pidfd_open(pid)

    def poll(self) -> int | None:
        return self._wait(0.0)

    def wait(self, timeout: float | None = None) -> int:
        if (status := self._wait(timeout)) is None:
            assert timeout is not None
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return status

    def _wait(self, timeout_s: float | None) -> int | None:
        if self.returncode is None and select.select([self._pidfd], [], [], timeout_s)[0]:
            self.returncode = self._client.request({"reap": self.pid})
            os.close(self._pidfd)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            linux.pidfd_send_signal(self._pidfd, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Client:
    """A connection to the shared fork server or, without one, to a private server for this pytest process."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        if path := os.environ.get(SOCKET_VARIABLE):
            self._socket = _connect(path)
        else:
            self._socket, theirs = socket.socketpair()
            with theirs:
                self._process = subprocess.Popen(
                    [sys.executable, "-m", __name__, str(theirs.fileno()), str(os.getpid())],
                    pass_fds=[theirs.fileno()],
                    env=launcher.child_environment(),
                )
        self._socket.settimeout(READY_TIMEOUT_S)
        self._replies = self._socket.makefile("rb")
        atexit.register(self._close)

    def start(self, module: str, arguments: Sequence[str], env: Mapping[str, str], output: int) -> ForkedProcess:
        return ForkedProcess(self, self.request({"argv": (module, *arguments), "env": dict(env)}, output))

    def request(self, message: dict[str, Any], *descriptors: int) -> int:
        socket.send_fds(self._socket, [json.dumps(message).encode() + b"\n"], descriptors)
        return int(self._replies.readline())

    def _close(self) -> None:
        self._socket.close()
        self._replies.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()


def _connect(path: str) -> socket.socket:
    """Connect to the shared fork server, retrying while it starts."""
    deadline = time.monotonic() + READY_TIMEOUT_S
    while True:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.connect(path)
            return connection
        except OSError:
            connection.close()
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


@functools.cache
def _client() -> Client:
    return Client()


def start(module: str, *arguments: str, output: int, env: Mapping[str, str] | None = None) -> ForkedProcess:
    """Start a module. `output` is the file descriptor for its stdout and stderr; `env` replaces our environment."""
    return _client().start(module, arguments, os.environ if env is None else env, output)


def launcher_for(warm: bool, wrapper: Sequence[str] = (), stdout: int | None = None) -> Launcher:
    """Return a launcher that forks if `warm`, and else starts an interpreter under `wrapper`. See `DaemonProcess`."""

    def launch(arguments, log, env):
        output = log if stdout is None else stdout
        return start(MODULE, *arguments, output=output, env=env) if warm else spawn(arguments, output, env, wrapper)

    return launch


def run(module: str, *arguments: str, timeout_s: float) -> tuple[int, str]:
    """Run a module. Return its exit status and its combined stdout and stderr."""
    with tempfile.TemporaryFile("w+") as output:
        process = start(module, *arguments, output=output.fileno())
        try:
            status = process.wait(timeout_s)
        finally:
            process.kill()
        output.seek(0)
        return status, output.read()


def run_for_json(module: str, *arguments: str, timeout_s: float) -> Any:
    """Run a module that must succeed. Return the JSON on the last line of its output."""
    status, output = run(module, *arguments, timeout_s=timeout_s)
    assert status == 0, output[-3000:]
    return json.loads(output.strip().splitlines()[-1])


def _emulate_exec(argv: Sequence[str], env: Mapping[str, str], kept: Collection[int]) -> None:
    """Reset the process state that `exec` would reset. File descriptors in `kept` stay open."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor not in kept and descriptor != devnull:
            # Redirect instead of closing: an inherited object may close the number later, after it has been reused.
            os.dup2(devnull, descriptor, inheritable=False)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # as the interpreter does at startup
        signal.signal(number, signal.SIG_IGN)
    atexit._clear()
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        stream = open(descriptor, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    os.environ.clear()
    os.environ.update(env)
    sys.argv = list(argv)
    tempfile.tempdir = None  # cached from the old environment


class ForkingPopen(subprocess.Popen[Any]):
    """A `Popen` that skips `exec` for `FORKED_MODULES` and pytest workers, and starts other programs normally."""

    def __init__(self, command: Sequence[str], **options: Any) -> None:
        is_worker = len(command) > 2 and command[-2:] == ["-c", XDIST_WORKER]
        is_module = len(command) > 2 and command[1] == "-m" and command[2] in FORKED_MODULES
        if is_worker or (is_module and "--gpuless" not in command):  # that zygote needs another vLLM platform
            preexec = options.get("preexec_fn") or (lambda: None)
            env = options.get("env") or dict(os.environ)
            kept = {0, 1, 2, *options.get("pass_fds", ())}

            def run_in_child() -> None:
                # This never returns, so `exec` never happens. The parent takes the closed error pipe for success.
                preexec()
                _emulate_exec(["-c"] if is_worker else command[2:], env, kept)
                _run(_run_xdist_worker if is_worker else functools.partial(_run_module, command[2]))

            options["preexec_fn"] = run_in_child
        super().__init__(command, **options)


def _run_module(name: str) -> None:
    runpy.run_module(name, run_name="__main__", alter_sys=True)


def _run_xdist_worker() -> None:
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.modules["__main__"] = main = types.ModuleType("__main__")
    exec(XDIST_WORKER, main.__dict__)


def _run(program: Callable[[], None]) -> NoReturn:
    code: Any = 1
    try:
        program()
        code = 0
    except SystemExit as error:
        code = error.code
    except BaseException:
        traceback.print_exc()
    finally:
        # Shut down as the interpreter would: an atexit handler waits for the log relay to write the last lines.
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code if isinstance(code, int) else 0)


def _run_child(argv: Sequence[str], env: Mapping[str, str], output: int) -> NoReturn:
    os.dup2(output, 1)
    os.dup2(output, 2)
    _emulate_exec(argv, env, {0, 1, 2})
    subprocess.Popen = ForkingPopen  # type: ignore[misc]
    _run(functools.partial(_run_module, argv[0]))


def serve_client(connection: socket.socket) -> None:
    """Reply to a start request with the new pid, and to a reap request with the exit status."""
    while True:
        line, descriptors, _, _ = socket.recv_fds(connection, 1 << 20, 1)
        if not line:
            return
        request = json.loads(line)
        if "reap" in request:
            reply = os.waitstatus_to_exitcode(os.waitpid(request["reap"], 0)[1])
        elif (reply := os.fork()) == 0:
            _run_child(request["argv"], request["env"], *descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        connection.sendall(f"{reply}\n".encode())


def serve_shared(path: str) -> NoReturn:
    """Fork one server per pytest process. That server is the parent of the process's programs."""
    server = socket.socket(socket.AF_UNIX)
    server.bind(path)
    server.listen()
    while True:
        connection, _ = server.accept()
        if os.fork() == 0:
            server.close()
            serve_client(connection)
            os._exit(0)
        connection.close()
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


if __name__ == "__main__":
    die_with_parent(int(sys.argv[2]))
    set_process_title("fork server")  # before the environment changes, or forks could not set their titles
    os.environ.update(SETTINGS)
    gc.disable()
    from elastic_daemon.cli.commands import events, operate, status  # noqa: F401
    from elastic_daemon.head.supervisor import process as supervisor  # noqa: F401
    from elastic_daemon.node.zygote import process as zygote  # noqa: F401
    from elastic_daemon.node.zygote.imports import import_engine
    from elastic_daemon.settings.schema import BUNDLED_MODEL

    import_engine()
    from elastic_daemon.rank import preload
    from elastic_daemon.rank.worker import cpu  # noqa: F401
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment

    preload.import_preload_modules()
    preload.register_cpu_kernels_once()
    # Warm vLLM's caches. vLLM reconfigures its logging later only if the settings differ.
    build_deployment(["--model", str(BUNDLED_MODEL)], 2, 1, "cpu")
    gc.collect()
    gc.freeze()
    gc.enable()
    if sys.argv[1].isdecimal():
        serve_client(socket.socket(fileno=int(sys.argv[1])))
    else:
        serve_shared(sys.argv[1])
