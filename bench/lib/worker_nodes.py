"""Worker nodes on this machine, each with network, PID and mount namespaces and a private /dev/shm. Needs root."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.lib.process_stats import descendants
from elastic_daemon.wire.tls import KEYGEN_COMMAND

HOSTS_PORT = 7700
SLOW = ("tbf", "rate", "4mbit", "burst", "16kb", "latency", "300ms")

UNSHARE = "unshare --pid --fork --kill-child --mount-proc"


def can_create_nodes() -> bool:
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft", "unshare"))):
        return False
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
    """A node with a private veth link to this machine, whose end is `head_address` and routes to other nodes."""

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
        _ip("-n", self._netns, "route", "add", f"{self.address.rsplit('.', 2)[0]}.0.0/16", "via", self.head_address)
        Path(f"/proc/sys/net/ipv4/conf/{self._link}/forwarding").write_text("1")
        return self

    def __exit__(self, *_: object) -> None:
        self.power_off()
        _ip("link", "delete", self._link)
        _ip("netns", "delete", self._netns)

    def start(self, head_address: str | None = None) -> None:
        """Start an agent as the node's PID 1."""
        self.boot(
            'mkdir -p /dev/shm/run && exec "$@"',
            *(sys.executable, "-m", "elastic_daemon.cli", "agent", f"{head_address or self.head_address}:{HOSTS_PORT}"),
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

    def drop(self, addresses: Sequence[str], condition: str = "", chains: Sequence[str] = ("input", "output")) -> None:
        """Drop the packets from and to these addresses that match an nftables `condition`, until `pass_all`."""
        script = "add table ip faults\n"
        for chain in chains:
            field = "saddr" if chain == "input" else "daddr"
            script += f"add chain ip faults {chain} {{ type filter hook {chain} priority 0; }}\n"
            script += f"add rule ip faults {chain} ip {field} {{ {', '.join(addresses)} }} {condition} drop\n"
        self._run("nft", "-f", "-", stdin=script)

    def pass_all(self) -> None:
        self._run("nft", "flush", "ruleset")

    def list_listening_ports(self) -> list[str]:
        return [line.split()[3].rpartition(":")[2] for line in self._run("ss", "-ltnH").splitlines()]

    def _run(self, *command: str, stdin: str = "") -> str:
        return subprocess.check_output(("ip", "netns", "exec", self._netns, *command), input=stdin, text=True)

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


@contextlib.contextmanager
def start_workers(count: int) -> Iterator[tuple[list[WorkerNode], list[str]]]:
    """Start nodes with one rank each. Yield them, and the flags of a head without ranks that survives losing one."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        key = directory / "hosts.pem"
        subprocess.run(("sh", "-c", KEYGEN_COMMAND), cwd=directory, check=True, capture_output=True)
        nodes = [stack.enter_context(WorkerNode(f"node{n}", 10 + n, key, directory, 1)) for n in range(count)]
        for node in nodes:
            node.start(nodes[0].head_address)
        listen = ["--hosts-listen", f"{nodes[0].head_address}:{HOSTS_PORT}", "--hosts-key", str(key)]
        yield nodes, [*listen, "--local-ranks", "0", "--ranks-per-host", "1", "--survive-hosts", "1"]


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True)


def _tc(what: str, link: str, *how: str) -> None:
    subprocess.run(["tc", "qdisc", what, "dev", link, "root", *how], check=True, capture_output=True)
