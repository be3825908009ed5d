"""The address of a head node, as `--hosts-listen`, `--data-parallel-address` and `agent` take it."""

import re
from ipaddress import IPv4Address
from typing import Final

ANY_ADDRESS: Final = "0.0.0.0"
HOST_NAME: Final = re.compile(r"(?=.{1,254}$)([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)


def check_host(host: str) -> None:
    """Raise ValueError unless `host` is an IPv4 address or a host name. The name need not exist yet."""
    if host.count(":") > 1:
        raise ValueError("nodes connect over IPv4 only: expected an IPv4 address or a host name, not an IPv6 address")
    if not (get_ipv4(host) if re.fullmatch(r"[0-9.]+", host) else HOST_NAME.fullmatch(host)):
        raise ValueError("expected an IPv4 address or a host name")


def get_ipv4(host: str) -> str | None:
    """Return the address that `host` always means, or None for a name that needs a lookup."""
    try:
        return "127.0.0.1" if host.lower() == "localhost" else str(IPv4Address(host))
    except ValueError:
        return None


def split_address(text: str) -> tuple[str, int]:
    """Split HOST:PORT. Raise ValueError."""
    host, _, port = text.rpartition(":")
    if "::" in text:  # an IPv6 address without a port would lose its last colon
        check_host(text)
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError("expected an IPv4 address or a host name, and a port, such as 10.0.0.1:7700")
    check_host(host)
    return host, int(port)
