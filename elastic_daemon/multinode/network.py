"""Fast ways between GPUs that NCCL leaves unused, or takes although a recovery cannot leave them. It says neither.

Whether a group cannot be made because this host has lost a port for RDMA.

NCCL lists the ports that are up once in each process, and takes a dead one for every later group. All members then wait
alike, and nothing tells the supervisor whose fault that is. A new process would do without the port.

Which network interface has an address: gloo and NCCL are told the name of one.

Where the ranks of a host find the rendezvous store.

torch looks up the name of the address that it connects to, and writes 127.0.0.1 as `::ffff:127.0.0.1`, which no usual
`/etc/hosts` has. So each new rank and supervisor would wait for a name server. Most of these files have `::1`.
"""

from __future__ import annotations

import contextlib
import ctypes.util
import fcntl
import os
import re
import resource
import socket
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path

import structlog

from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.process.exit_status import RDMA_PORT_DOWN

IPV6_PROBE_TIMEOUT_S = 0.2


def listen_on_loopback() -> socket.socket:
    """At a free port."""
    if _has_ipv6():
        return socket.create_server(("::1", 0), family=socket.AF_INET6, backlog=128)
    return socket.create_server(("127.0.0.1", 0), backlog=128)


def _has_ipv6() -> bool:
    """By a connection: a firewall may drop all of it."""
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6) as listener:
            socket.create_connection(listener.getsockname()[:2], IPV6_PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


_SIOCGIFADDR = 0x8915


def get_interface_address(interface: str) -> str:
    """The first IPv4 address of a network interface. Raises OSError when it has none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        found = fcntl.ioctl(asking, _SIOCGIFADDR, struct.pack("256s", interface.encode()[:15]))
    return socket.inet_ntoa(found[20:24])


def find_interface(address: str) -> str:
    """Raises ConfigError when no interface has this IPv4 address as its first one."""
    for _, name in socket.if_nameindex():
        with contextlib.suppress(OSError):  # it has none
            if get_interface_address(name) == address:
                return name
    raise ConfigError(f"no network interface of this host has {address} as its first IPv4 address")


def get_source_address(address: str, port: int) -> str:
    """Of this host, where packets to `address` leave it. Raises OSError."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
        asking.connect((address, port))  # sends nothing
        return str(asking.getsockname()[0])


RDMA_RETRY_TIMEOUT_S = 10.0
"""NCCL may not use that port at all. A group that fails for the death of a member is made again sooner."""


class RdmaPortMonitor:
    """Of one rank, made before its first communicator."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._required_ports = self._active_ports()
        self._failing_for_s = 0.0

    def _active_ports(self) -> set[str]:
        active = set()
        for state in self._root.glob("sys/class/infiniband/*/ports/*/state"):
            with contextlib.suppress(OSError):  # the card may just be going
                if state.read_text().split()[-1:] == ["ACTIVE"]:
                    active.add(f"{state.parents[2].name}:{state.parent.name}")
        return active

    def on_connected(self) -> None:
        """With other hosts. Ports that are down now were not needed for that."""
        self._failing_for_s = 0.0
        self._required_ports &= self._active_ports()

    def on_connect_failed(self, elapsed_s: float) -> None:
        """To connect with other hosts. Raises ElasticError if this rank is to start again."""
        self._failing_for_s += elapsed_s
        if self._failing_for_s >= RDMA_RETRY_TIMEOUT_S and (lost := self._required_ports - self._active_ports()):
            raise ElasticError(f"{RDMA_PORT_DOWN} ({', '.join(sorted(lost))}), and NCCL cannot connect")


log = structlog.get_logger(__name__)

MIN_MEMLOCK_BYTES = 1 << 30
"""NCCL asks for no limit at all. The usual ones are 64 KiB and 8 MiB."""

_CAP_IPC_LOCK = 14


def warn_if_fabrics_unused() -> None:
    for fabric in find_unused_fabrics(os.environ):
        log.warning("fabric_unused", reason=fabric)


def warn_if_nvls_enabled() -> None:
    """The environment wins over the daemon's default."""
    if (value := os.environ.get("NCCL_NVLS_ENABLE")) != "0":
        log.warning(
            "recovery_may_hang",
            reason=f"with NCCL_NVLS_ENABLE={value} ranks wait for each other in the driver, where no abort frees them",
            hint="unset it, or set it to 0",
        )


def find_unused_fabrics(environment: Mapping[str, str], root: Path = Path("/")) -> Iterator[str]:
    """For people: which, and what to do. `environment`: that of ranks. What it switches off is not missed."""
    cards = [card.name for card in root.glob("sys/class/infiniband_verbs/uverbs*")]
    if cards and environment.get("NCCL_IB_DISABLE", "0") == "0":
        if not any(_can_open(root / "dev/infiniband" / card) for card in cards):
            yield "RDMA: no device in /dev/infiniband can be opened; allow them, or set NCCL_IB_DISABLE=1"
        elif ctypes.util.find_library("ibverbs") is None:
            yield "RDMA: libibverbs is missing; install it, or set NCCL_IB_DISABLE=1"
        elif 0 <= (
            limit := resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
        ) < MIN_MEMLOCK_BYTES and not _has_cap_ipc_lock(root):
            yield f"RDMA: only {limit >> 10} KiB of memory may be locked; lift `ulimit -l`, or set NCCL_IB_DISABLE=1"
    has_domain = any(root.glob("dev/nvidia-caps-imex-channels/channel*"))
    if has_domain and environment.get("NCCL_CUMEM_ENABLE") == "0" and environment.get("NCCL_MNNVL_ENABLE") != "0":
        yield "NVLink between hosts: on all of them set NCCL_CUMEM_ENABLE=1 to use it, or NCCL_MNNVL_ENABLE=0"


def _has_cap_ipc_lock(root: Path) -> bool:
    try:
        found = re.search(r"^CapEff:\s*(\w+)", (root / "proc/self/status").read_text(errors="replace"), re.MULTILINE)
    except OSError:
        return False
    return found is not None and bool(int(found[1], 16) >> _CAP_IPC_LOCK & 1)


def _can_open(device: Path) -> bool:
    """Its mode does not tell: a control group may forbid it."""
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True
