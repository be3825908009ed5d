"""Simulate a worker node with network, PID and mount namespaces and a private /dev/shm."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.lib.process_stats import descendants
from tests.support import tools

SLOW = ("tbf", "rate", "4mbit", "burst", "16kb", "latency", "300ms")

UNSHARE = "unshare --pid --fork --kill-child --mount-proc"


def require_namespaces() -> None:
    """Skip the test unless this user may create the namespaces of a node."""
    tools.require("ip")
    if os.geteuid() or not shutil.which("unshare") or not _can_create_namespaces():
        pytest.skip("creating network namespaces is not permitted")


def _can_create_namespaces() -> bool:
    name = f"elastic-probe-{os.getpid()}"
    tries = (
        f"ip netns add {name}",
        f"ip link add ep{os.getpid()} type veth peer name eq{os.getpid()} netns {name}",
        f"ip netns exec {name} {UNSHARE} mount -t tmpfs none /dev/shm",
    )
    done = all(subprocess.run(one.split(), capture_output=True, check=False).returncode == 0 for one in tries)
    subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
    return done


class WorkerNode:
    """A node with a private veth link to this machine, whose end of the link is `head_address`."""

    def __init__(self, name: str, number: int, key: Path, directory: Path, ranks: int) -> None:
        """`number` distinguishes the links of nodes that exist at the same time."""
        self.name = name
        self._netns = f"elastic-{os.getpid()}-{number}"
        self._link, self._peer = f"el{os.getpid() % 99999}h{number}", f"el{os.getpid() % 99999}p{number}"
        network = f"10.{os.getpid() % 200 + 20}.{number}"
        self.head_address, self.address = f"{network}.1", f"{network}.2"
        self._key, self._directory, self._ranks = key, directory, ranks
        self.log = directory / f"{name}.log"
        self._init: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> WorkerNode:
        _ip("netns", "add", self._netns)
        _ip("link", "add", self._link, "type", "veth", "peer", "name", self._peer, "netns", self._netns)
        _ip("address", "add", f"{self.head_address}/30", "dev", self._link)
        _ip("link", "set", self._link, "up")
        for words in (("address", "add", f"{self.address}/30", "dev", self._peer), ("link", "set", self._peer, "up")):
            _ip("-n", self._netns, *words)
        _ip("-n", self._netns, "link", "set", "lo", "up")
        return self

    def __exit__(self, *_: object) -> None:
        self.power_off()
        _ip("link", "delete", self._link)
        _ip("netns", "delete", self._netns)

    def start(self, port: int) -> None:
        """Start an agent as the node's PID 1."""
        self.boot(
            'mkdir -p /dev/shm/run && exec "$@"',
            *(sys.executable, "-m", "elastic_daemon.cli", "agent", f"{self.head_address}:{port}"),
            *("--hosts-key", str(self._key), "--ranks", str(self._ranks), "--name", self.name),
            *("--runtime-dir", "/dev/shm/run/agent"),
        )

    def boot(self, script: str, *arguments: str) -> None:
        """Run a shell script as the node's PID 1."""
        shell = ("sh", "-c", f"mount -t tmpfs none /dev/shm && {script}", "sh", *arguments)
        with self.log.open("ab") as log:
            environment = {**os.environ, "ELASTIC_LOG_FORMAT": "json"}
            self._init = subprocess.Popen(
                ("ip", "netns", "exec", self._netns, *UNSHARE.split(), *shell), stdout=log, stderr=log, env=environment
            )

    def unplug(self) -> None:
        """Drop all packets on the link, without resetting any connection."""
        _ip("link", "set", self._link, "down")

    def plug_in(self) -> None:
        _ip("link", "set", self._link, "up")

    def slow_down(self) -> None:
        """Limit the link to 4 Mbit/s, with queueing delay."""
        _tc("add", self._link, *SLOW)

    def speed_up(self) -> None:
        _tc("delete", self._link)

    def power_off(self) -> None:
        """Unplug the node, so that it sends no last packet, and kill its processes."""
        self.unplug()
        if self._init is not None:
            for pid in reversed(descendants(self._init.pid)):
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
            self._init.kill()
            self._init.wait()
            self._init = None


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True)


def _tc(what: str, link: str, *how: str) -> None:
    subprocess.run(["tc", "qdisc", what, "dev", link, "root", *how], check=True, capture_output=True)
