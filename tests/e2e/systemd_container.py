"""A container with systemd as PID 1 and the daemon's units installed.

It has its own PID, network, mount and cgroup namespaces, and a throwaway root. It runs only our units, the journal and
D-Bus.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.e2e.service_manager import wait_until
from tests.support import proc, tools
from watchdog.simulator.library import build_dir, build_libraries

ROOT = Path(__file__).resolve().parents[2]
DAEMON, AGENT, GATEWAY = "elastic-daemon.service", "elastic-agent.service", "elastic-gateway.service"
UNSHARE = "unshare --pid --fork --kill-child --mount --cgroup --uts --ipc --net"
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
LIBRARIES = "LD_LIBRARY_PATH=/opt/python/lib"
"""Lets a Python that is not the system's find its shared library."""

SETTINGS = """
device = "cpu"
data_parallel_size = 2
port = 8000
engine_flags = "--kv-cache-memory-bytes 67108864 --chat-template /etc/elastic-daemon/chat.jinja"
"""

_CLONE_NEWNET = 0x40000000


def require_systemd() -> None:
    """Skip the test unless systemd is installed and this user may boot it in a container."""
    tools.require("systemd-analyze", "ip", "dbus-daemon")
    if reason := _missing_privilege():
        pytest.skip(f"booting systemd in a container is not permitted: {reason}")


def _missing_privilege() -> str:
    if os.geteuid():
        return "not root"
    if (parent := _cgroup()) is None:
        return "cgroup v2 is not mounted"
    try:
        (probe := parent / f"elastic-probe-{os.getpid()}").mkdir()
        probe.rmdir()
    except OSError as error:
        return f"cannot create a cgroup: {error.strerror}"
    script = "mount -t tmpfs none /mnt && mkdir /mnt/upper /mnt/work && mount -t overlay none -o $0 /mnt"
    layers = "lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work"
    probed = subprocess.run([*UNSHARE.split(), "sh", "-c", script, layers], capture_output=True, text=True, check=False)
    return probed.stderr.strip()


def _cgroup() -> Path | None:
    """Return the cgroup v2 directory of this process."""
    mounts = [line.split()[1:3] for line in Path("/proc/self/mounts").read_text().splitlines()]
    ours = [line[3:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::")]
    places = [Path(place + ours[0]) for place, kind in mounts if kind == "cgroup2" and ours]
    return places[0] if places else None


class SystemdContainer:
    """A context manager that boots the container and removes it on exit."""

    url = "http://127.0.0.1:8000"
    """The daemon's address, reachable inside `network()`."""

    def __init__(self, directory: Path, *, installed: bool = True) -> None:
        """Without `installed`, it has only the source in /opt/source, and an environment for it in /opt/venv."""
        self._installed = installed
        parent = _cgroup()
        assert parent is not None
        self._cgroup = parent / f"elastic-{os.getpid()}"
        self._log = directory / "boot.log"
        self._root, self._stage = directory / "root", directory / "stage"
        self._unshare: subprocess.Popen[bytes] | None = None
        self.pid = 0
        """The pid of the container's systemd, as seen from outside."""

    def __enter__(self) -> SystemdContainer:
        self._root.mkdir()
        self._install()
        self._cgroup.mkdir()
        directories = (self._root, self._stage, ROOT, Path(sys.base_prefix), Path(sysconfig.get_path("purelib")))
        enter = f'echo $$ >"{self._cgroup}/cgroup.procs" && exec setpriv --pdeathsig KILL {UNSHARE} sh "$@"'
        boot = Path(__file__).with_name("boot_systemd.sh")
        with self._log.open("wb") as log:
            command = ["sh", "-c", enter, "sh", str(boot), *map(str, directories)]
            self._unshare = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            wait_until(self._is_up, 30, "systemd is running")
            if self._installed:
                self.run("systemd-sysusers", "/usr/local/lib/sysusers.d/elastic-daemon.conf")
                self.run("systemd-tmpfiles", "--create", "/usr/local/lib/tmpfiles.d/elastic-daemon.conf")
        except BaseException:
            self._power_off()
            raise
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is not None:
            error.add_note(self.journal()[-6000:])
        self._power_off()

    def _install(self) -> None:
        """Install the units as a packager would, with a virtual environment that imports this source tree."""
        venv = self._stage / "opt/venv"
        version = f"python{sys.version_info.major}.{sys.version_info.minor}"
        (packages := venv / "lib" / version / "site-packages").mkdir(parents=True)
        (packages / "daemon.pth").write_text("/opt/source\n/opt/packages\n")
        (venv / "bin").mkdir()
        (venv / "bin/python").symlink_to(f"/opt/python/bin/{version}")
        (venv / "pyvenv.cfg").write_text("home = /opt/python/bin\ninclude-system-site-packages = false\n")
        build_libraries()  # the service cannot build the simulated driver: its files are read-only
        shutil.copytree(build_dir().parent, venv / build_dir().parent.relative_to(sys.prefix))
        self._write(self._stage / "etc/systemd/system.conf", f"[Manager]\nDefaultEnvironment={LIBRARIES}\n")
        if not self._installed:
            return
        install = ["make", "--no-print-directory", "install", f"DESTDIR={self._stage}", "VENV=/opt/venv", "DEVICE=cpu"]
        subprocess.run(install, cwd=ROOT, check=True, capture_output=True)
        self._write(self._stage / "etc/elastic-daemon/elastic-daemon.toml", SETTINGS)
        self._write(self._stage / "etc/elastic-daemon/chat.jinja", "{{ messages[0].content }}")

    @staticmethod
    def _write(path: Path, text: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def _is_up(self) -> bool:
        assert self._unshare is not None
        assert self._unshare.poll() is None, self._log.read_text()
        children = Path(f"/proc/{self._unshare.pid}/task/{self._unshare.pid}/children").read_text().split()
        self.pid = int(children[0]) if children else 0
        return bool(self.pid) and self.try_run("systemctl", "is-system-running").returncode == 0

    def _power_off(self) -> None:
        """Kill PID 1, which kills every other process of the container."""
        if self._unshare is not None:
            if self.pid:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self.pid, signal.SIGKILL)
            self._unshare.kill()
            self._unshare.wait()
        wait_until(self._is_gone, 10, "the container's cgroup is removed")

    def _is_gone(self) -> bool:
        with contextlib.suppress(OSError):  # a process is still exiting
            for directory, _, _ in os.walk(self._cgroup, topdown=False):
                os.rmdir(directory)
        return not self._cgroup.exists()

    def try_run(self, *command: str, timeout_s: float = 120) -> subprocess.CompletedProcess[str]:
        """Run a command in the container as root."""
        enter = ("nsenter", "--target", str(self.pid), "--all", "env", "-i", PATH, LIBRARIES)
        return subprocess.run([*enter, *command], capture_output=True, text=True, check=False, timeout=timeout_s)

    def run(self, *command: str, timeout_s: float = 120) -> str:
        """Run a command that must succeed, and return its stdout."""
        done = self.try_run(*command, timeout_s=timeout_s)
        assert done.returncode == 0, f"{' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def show(self, name: str, unit: str = DAEMON) -> str:
        """Return a property of a unit."""
        return self.run("systemctl", "show", "--value", "--property", name, unit).strip()

    def journal(self, *words: str) -> str:
        return self.try_run("journalctl", "--no-pager", "--output=cat", *words).stdout

    def path(self, path: str) -> Path:
        """Translate a path in the container to one outside."""
        return Path(f"/proc/{self.pid}/root{path}")

    def processes(self, unit: str = DAEMON) -> dict[int, str]:
        """Return the title of each process of a service, by its pid outside the container."""
        group = self._cgroup / "system.slice" / unit / "cgroup.procs"
        pids = [int(pid) for pid in group.read_text().split()] if group.exists() else []
        titles = {pid: proc.read(pid, "cmdline").strip("\0").replace("\0", " ") for pid in pids}
        return {pid: title.removeprefix("elastic-daemon: ") for pid, title in titles.items() if title}

    def ranks(self, unit: str = DAEMON) -> list[int]:
        return sorted(pid for pid, title in self.processes(unit).items() if title.startswith("rank "))

    def control(self, path: str) -> Any:
        """GET a route on the supervisor's Unix socket."""
        transport = httpx.HTTPTransport(uds=str(self.path("/run/elastic-daemon/http.sock")), verify=False)
        with httpx.Client(transport=transport, base_url="http://daemon", timeout=60) as client:
            return client.get(path).json()

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self.control("/events") if event["event"] == name]

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Move this thread, and the threads that it starts, into the container's network namespace."""
        with open("/proc/thread-self/ns/net") as ours, open(f"/proc/{self.pid}/ns/net") as theirs:
            _enter(theirs.fileno())
            try:
                yield
            finally:
                _enter(ours.fileno())


def _enter(network: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(network, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")
