"""Nodes with a management network and a fast one, in network namespaces that reach nothing else. Needs root."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.lib.process_stats import descendants
from bench.lib.worker_nodes import UNSHARE

MANAGEMENT, FAST = "10.88.0", "10.77.0"
HEAD_NAME = "head0"


def ip(*commands: str, netns: str = "") -> None:
    for command in commands:
        subprocess.run(["ip", *(("-n", netns) if netns else ()), *command.split()], check=True)


@contextlib.contextmanager
def private_network() -> Iterator[None]:
    """Move this thread, and the threads and processes that it starts, to a new network namespace."""
    with open("/proc/thread-self/ns/net", "rb") as original:
        os.unshare(os.CLONE_NEWNET)
        try:
            ip("link set lo up")
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)


@contextlib.contextmanager
def head_networks() -> Iterator[None]:
    """Make this thread node 1. It has the switches of both networks, and routes between them."""
    with private_network():
        for name, network in (("mgmt0", MANAGEMENT), ("fast0", FAST)):
            ip(f"link add {name} type bridge", f"address add {network}.1/24 dev {name}", f"link set {name} up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        yield


class Worker:
    """A node whose default route is on `mgmt0`. Its `fast0` is down until `start_fast`. It resolves only `hosts`."""

    def __init__(self, number: int, hosts: Path) -> None:
        self._number, self._hosts, self._netns = number, hosts, f"elastic-{os.getpid()}-net{number}"
        self.log = hosts.with_name(f"node{number}.log")
        self._init: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> "Worker":
        ip(f"netns add {self._netns}")
        for name in ("mgmt0", "fast0"):
            port = f"port{self._number}{name}"
            ip(f"link add {port} type veth peer name {name} netns {self._netns}", f"link set {port} master {name} up")
        self.ip("link set lo up", f"address add {MANAGEMENT}.{self._number}/24 dev mgmt0", "link set mgmt0 up")
        self.ip(f"route add default via {MANAGEMENT}.1")
        return self

    def __exit__(self, *_: object) -> None:
        if self._init is not None:
            for pid in reversed(descendants(self._init.pid)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._init.wait()
        ip(f"netns delete {self._netns}")

    def ip(self, *commands: str) -> None:
        ip(*commands, netns=self._netns)

    def start_fast(self) -> None:
        self.ip(f"address add {FAST}.{self._number}/24 dev fast0", "link set fast0 up")

    def run(self, *arguments: str, **env: str) -> None:
        """Run `elastic-daemon` as the node's PID 1."""
        script = (
            f"mount -t tmpfs none /dev/shm && mount --bind {self._hosts} /etc/hosts"
            f' && hostname node{self._number} && exec "$@"'
        )
        node = ("ip", "netns", "exec", self._netns, *UNSHARE.split(), "--uts", "sh", "-c", script, "sh")
        command = (sys.executable, "-m", "elastic_daemon.cli", *arguments, "--runtime-dir", "/dev/shm/run")
        with self.log.open("ab") as log:
            environment = {**os.environ, "ELASTIC_LOG_FORMAT": "json", **env}
            self._init = subprocess.Popen((*node, *command), stdout=log, stderr=log, env=environment)

    def find_collective_addresses(self, head_port: int) -> set[str]:
        """Return the local addresses of all connections to other nodes, but for those of the agent."""
        lines = subprocess.check_output(("ss", "-N", self._netns, "-tnpH", "state", "established"), text=True)
        rows = [line.split() for line in lines.splitlines() if "pid=" in line and f":{head_port} " not in line]
        agent = {descendants(self._init.pid)[1]} if self._init else set()
        own = (row[2].rpartition(":")[0] for row in rows if not any(f"pid={pid}," in "".join(row) for pid in agent))
        return {address for address in own if address.startswith("10.")}
