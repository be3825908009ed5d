"""Network helpers: a loopback listener, RDMA port monitoring, and warnings about NCCL's fabrics."""

import contextlib
import ctypes.util
import os
import re
import resource
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path

import structlog

from elastic_daemon.errors import ElasticError
from elastic_daemon.node.processes.exit_status import RDMA_PORT_DOWN
from elastic_daemon.wire.sockets import BACKLOG

log = structlog.get_logger(__name__)

IPV6_PROBE_TIMEOUT_S = 0.2
RDMA_RETRY_TIMEOUT_S = 10.0  # NCCL may not use the lost port, and a group that only lost a member regroups sooner
MIN_MEMLOCK_BYTES = 1 << 30  # NCCL recommends no limit; common limits are 64 KiB and 8 MiB
_CAP_IPC_LOCK = 14


def listen_on_loopback() -> socket.socket:
    """Listen on a free loopback port for the rendezvous store, with IPv6 if it works.

    torch does a reverse lookup of the store's address, and writes 127.0.0.1 as `::ffff:127.0.0.1`. Unlike `::1`, that
    is rarely in /etc/hosts, so each new rank and supervisor would wait for DNS.
    """
    if _has_ipv6():
        return socket.create_server(("::1", 0), family=socket.AF_INET6, backlog=BACKLOG)
    return socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)


def _has_ipv6() -> bool:
    """Test IPv6 with a real connection, because a firewall may drop all of its traffic."""
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6) as listener:
            socket.create_connection(listener.getsockname()[:2], IPV6_PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


class RdmaPortMonitor:
    """Detects that a rank cannot regroup because its node lost an RDMA port. Create it before the first communicator.

    NCCL lists the active ports once per process, and keeps using a dead one for later groups. All members then wait
    alike, so the supervisor cannot tell which one is at fault. A new process would avoid the port.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._required_ports = self._active_ports()
        self._failing_for_s = 0.0

    def _active_ports(self) -> set[str]:
        active = set()
        for state in self._root.glob("sys/class/infiniband/*/ports/*/state"):
            with contextlib.suppress(OSError):  # the device may be disappearing
                if state.read_text().split()[-1:] == ["ACTIVE"]:
                    active.add(f"{state.parents[2].name}:{state.parent.name}")
        return active

    def on_connected(self) -> None:
        """Record a successful connection between nodes, which shows that the ports that are down are not needed."""
        self._failing_for_s = 0.0
        self._required_ports &= self._active_ports()

    def on_connect_failed(self, elapsed_s: float) -> None:
        """Record a failed connection between nodes. Raises ElasticError if the rank should restart."""
        self._failing_for_s += elapsed_s
        if self._failing_for_s >= RDMA_RETRY_TIMEOUT_S and (lost := self._required_ports - self._active_ports()):
            raise ElasticError(f"{RDMA_PORT_DOWN} ({', '.join(sorted(lost))}), and NCCL cannot connect")


def warn_if_fabrics_unused() -> None:
    for fabric in find_unused_fabrics(os.environ):
        log.warning("fabric_unused", reason=fabric)


def warn_if_nvls_enabled() -> None:
    """Warn if the environment overrides the daemon's default of disabling NVLS."""
    if (value := os.environ.get("NCCL_NVLS_ENABLE")) != "0":
        log.warning(
            "recovery_may_hang",
            reason=f"with NCCL_NVLS_ENABLE={value}, ranks wait for each other in the driver, where aborts do not work",
            hint="unset it, or set it to 0",
        )


def find_unused_fabrics(environment: Mapping[str, str], root: Path = Path("/")) -> Iterator[str]:
    """Describe each fast interconnect that NCCL will silently ignore, unless the ranks' `environment` disables it."""
    devices = [device.name for device in root.glob("sys/class/infiniband_verbs/uverbs*")]
    if devices and environment.get("NCCL_IB_DISABLE", "0") == "0":
        limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        if not any(_can_open(root / "dev/infiniband" / device) for device in devices):
            yield "RDMA: no device in /dev/infiniband can be opened; allow access to them, or set NCCL_IB_DISABLE=1"
        elif ctypes.util.find_library("ibverbs") is None:
            yield "RDMA: libibverbs is missing; install it, or set NCCL_IB_DISABLE=1"
        elif 0 <= limit < MIN_MEMLOCK_BYTES and not _has_cap_ipc_lock(root):
            yield f"RDMA: only {limit >> 10} KiB of memory may be locked; raise `ulimit -l`, or set NCCL_IB_DISABLE=1"
    has_imex = any(root.glob("dev/nvidia-caps-imex-channels/channel*"))
    if has_imex and environment.get("NCCL_CUMEM_ENABLE") == "0" and environment.get("NCCL_MNNVL_ENABLE") != "0":
        yield "multi-node NVLink: on all nodes, set NCCL_CUMEM_ENABLE=1 to use it, or set NCCL_MNNVL_ENABLE=0"


def _has_cap_ipc_lock(root: Path) -> bool:
    try:
        match = re.search(r"^CapEff:\s*(\w+)", (root / "proc/self/status").read_text(errors="replace"), re.MULTILINE)
    except OSError:
        return False
    return match is not None and bool(int(match[1], 16) >> _CAP_IPC_LOCK & 1)


def _can_open(device: Path) -> bool:
    """Try to open a device, because a cgroup may deny access that its mode allows."""
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True
