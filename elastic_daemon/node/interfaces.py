"""Chooses the network for collectives from the operator's variables and this node's interfaces and routes."""

import contextlib
import fcntl
import socket
import struct
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final, NamedTuple, Self

import psutil

from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.settings.node_address import ANY_ADDRESS, check_host, get_ipv4
from watchdog.nccl import read_nccl_conf

HOST_IP_ENV: Final = "VLLM_HOST_IP"
GLOO_ENV: Final = "GLOO_SOCKET_IFNAME"
NCCL_ENV: Final = "NCCL_SOCKET_IFNAME"
LOOPBACK: Final = "127.0.0.1"

_SIOCGIFFLAGS, _IFF_RUNNING = 0x8913, 0x40


class NetworkUnavailable(ElasticError):
    """The network for collectives is not there, but may still come up."""


class Interface(NamedTuple):
    """One IPv4 address of an interface. An interface's primary address comes first."""

    name: str
    address: str
    netmask: str = "255.255.255.0"
    is_up: bool = True  # and has a carrier

    @property
    def is_loopback(self) -> bool:
        return is_loopback(self.address)

    def __str__(self) -> str:
        return f"{self.name} ({self.address})"


@dataclass(frozen=True)
class NetworkVariables:
    """The variables with which vLLM's users choose a network. Each is empty if it is not set."""

    gloo: str = ""
    nccl: str = ""
    host_ip: str = ""

    @classmethod
    def read(cls, environ: Mapping[str, str]) -> Self:
        """Raise ConfigError."""
        gloo, nccl, host_ip = (environ.get(name, "").strip() for name in (GLOO_ENV, NCCL_ENV, HOST_IP_ENV))
        try:
            check_host(host_ip or ANY_ADDRESS)
        except ValueError as error:
            raise ConfigError(f"{HOST_IP_ENV}={host_ip}: {error}") from error
        nccl = nccl or read_nccl_conf((NCCL_ENV,)).get(NCCL_ENV, "")
        return cls(gloo, nccl, "" if host_ip == ANY_ADDRESS else get_ipv4(host_ip) or host_ip)


@dataclass(frozen=True)
class Network:
    """Ranks connect their sockets on `interface`, and NCCL on `nccl`. If that is empty, NCCL chooses."""

    interface: Interface
    nccl: tuple[Interface, ...]
    chosen_by: str
    ignored: tuple[str, ...] = ()  # variables that select only loopback, which other nodes cannot reach

    @property
    def nccl_bootstrap(self) -> Interface | None:
        """The interface on which NCCL meets its peers: the first in the kernel's order, whatever the pattern's."""
        return self.nccl[0] if self.nccl else None

    @property
    def nccl_ifname(self) -> str:
        """Without "=", NCCL matches by prefix: eth1 would include eth10."""
        return "=" + ",".join(one.name for one in self.nccl) if self.nccl else ""


def choose_network(
    variables: NetworkVariables, interfaces: Sequence[Interface], routed: Interface | None, *, is_local: bool
) -> Network:
    """Raise NetworkUnavailable. `routed` leads to the other nodes, and `is_local` is whether all are on this machine.

    The variables that name an interface come first, because `VLLM_HOST_IP` is often on the management network.
    """
    gloo = variables.gloo and f"={variables.gloo}"  # Gloo takes a list of exact names
    pinned = [one for one in interfaces if one.is_up and one.address == variables.host_ip]
    matches = {
        GLOO_ENV: (variables.gloo, match_interfaces(gloo, interfaces, [*pinned, routed])),
        NCCL_ENV: (variables.nccl, match_interfaces(variables.nccl, interfaces, [*pinned, routed])),
        HOST_IP_ENV: (variables.host_ip, [Interface("lo", LOOPBACK)] if is_loopback(variables.host_ip) else pinned),
    }
    chosen: dict[str, list[Interface]] = {}
    ignored = []
    for name, (value, found) in matches.items():
        if not value or (name == HOST_IP_ENV and chosen):
            continue
        if usable := [one for one in found if not one.is_loopback] or (found if is_local else []):
            chosen[name] = usable
        elif value.lstrip("=") == "lo" or is_loopback(value):
            ignored.append(name)
        else:
            present = ", ".join(str(one) for one in interfaces if one.is_up)
            raise NetworkUnavailable(f"{name}={value} matches no IPv4 interface that is up; this node has {present}")
    chosen_by, (interface, *_) = next(iter(chosen.items()), ("route", [routed]))
    if interface is None:
        raise NetworkUnavailable("no interface has a route to the other nodes")
    # NCCL uses an interface's first address. For an address that is routed to `lo`, that would be 127.0.0.1.
    names = {one.name for one in chosen.get(NCCL_ENV, [interface])}
    first: dict[str, Interface] = {}
    for one in interfaces:
        if one.name in names:
            first.setdefault(one.name, one._replace(is_up=True))  # a link that flaps is still the same network
    nccl = tuple(one for one in first.values() if interface.is_loopback or not one.is_loopback)
    return Network(interface._replace(is_up=True), nccl, chosen_by, tuple(ignored))


def match_interfaces(
    pattern: str, interfaces: Sequence[Interface], preferred: Collection[Interface | None] = ()
) -> list[Interface]:
    """Return what a pattern in NCCL's syntax selects: prefixes, after "=" exact names, and after "^" all but those.

    They are in the pattern's order, and then in that of `preferred`.
    """
    is_negated, pattern = pattern.startswith("^"), pattern.removeprefix("^")
    is_exact, pattern = pattern.startswith("="), pattern.removeprefix("=")
    names = [name for word in pattern.split(",") if (name := word.strip())]

    def position(one: Interface) -> int:
        hits = (i for i, name in enumerate(names) if one.name == name or (not is_exact and one.name.startswith(name)))
        return next(hits, len(names))

    order = [*preferred, *interfaces]
    found = [one for one in interfaces if one.is_up and (position(one) == len(names)) == is_negated]
    return sorted(found, key=lambda one: (position(one), order.index(one)))


def find_routed(
    interfaces: Sequence[Interface], targets: Collection[str], current: str, get_source: Callable[[str], str | None]
) -> Interface | None:
    """Return the interface that leads to most `targets`. In a tie, or if none does, that with the `current` address.

    A secondary address gives way to the primary one of its subnet, because it may float to another node.
    """
    by_address = {one.address: one for one in interfaces}

    def get_primary(own: Interface) -> Interface:
        siblings = (one for one in interfaces if one.name.partition(":")[0] == own.name.partition(":")[0])
        address = IPv4Address(own.address)
        return next(one for one in siblings if address in IPv4Network((one.address, one.netmask), strict=False))

    sources = (by_address.get(get_source(target) or "") for target in sorted(targets))
    votes = Counter(get_primary(source) for source in sources if source is not None)
    return max(votes, key=lambda one: (votes[one], one.address == current), default=by_address.get(current))


def is_loopback(address: str) -> bool:
    return address.startswith("127.")


# The state of this node


def list_interfaces() -> list[Interface]:
    """Raise OSError."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for name, addresses in psutil.net_if_addrs().items():
            for one in addresses:
                if one.family == socket.AF_INET:
                    is_up = bool(_read_flags(sock, name) & _IFF_RUNNING)
                    found.append(Interface(name, one.address, one.netmask or "32", is_up))
    return found


def _read_flags(sock: socket.socket, name: str) -> int:
    try:
        return int(struct.unpack_from("16xH", fcntl.ioctl(sock, _SIOCGIFFLAGS, struct.pack("40s", name.encode())))[0])
    except OSError:  # it has just been removed
        return 0


def get_source_address(target: str) -> str | None:
    """Return the local address from which packets to an IPv4 address are sent, or None without a route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
        sock.connect((target, 1))  # sends nothing
        return str(sock.getsockname()[0])
    return None


def find_default_interface(interfaces: Sequence[Interface]) -> Interface | None:
    """Return the interface of the default route, or else any, with loopback last."""
    names = []
    with contextlib.suppress(OSError):
        routes = map(str.split, Path("/proc/net/route").read_text().splitlines()[1:])
        names = [route[0] for route in routes if route[7] == "00000000"]  # by their metrics
    up = (one for one in interfaces if one.is_up)
    return min(up, key=lambda one: (one.is_loopback, [*names, one.name].index(one.name)), default=None)
