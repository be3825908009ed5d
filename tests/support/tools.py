"""Skip tests whose external requirements are missing, or fail them if `REQUIRE_TOOLS=1` is set."""

import importlib.util
import os
import shutil
from pathlib import Path
from typing import NoReturn

import pytest

from bench.lib.worker_nodes import can_create_nodes
from elastic_daemon.node.resources import file_system_capacity

PACKAGES = {
    "systemd-analyze": "systemd",
    "chromium": "chromium",
    "chromedriver": "chromium-driver",
    "zsh": "zsh",
    "fish": "fish",
    "curl": "curl",
    "jq": "jq",
    "openssl": "openssl",
    "watch": "procps",
    "ip": "iproute2",
    "nft": "nftables",
    "dbus-daemon": "dbus",
}
"""The Debian package of each program that tests use, except for those that scripts/tools.sh only unpacks."""


def require(*programs: str) -> None:
    """Skip or fail the test if one of `programs` is missing."""
    if missing := [name for name in programs if not have(name)]:
        pytest.skip(_describe_missing(missing))


def have(program: str) -> bool:
    """Return whether an optional program is installed. With `REQUIRE_TOOLS=1`, fail if it is not."""
    found = shutil.which(program) is not None
    if not found and _all_required():
        _skip_or_fail(_describe_missing([program]))
    return found


def require_namespaces() -> None:
    require("ip", "nft")
    if not can_create_nodes():
        pytest.skip("creating network namespaces is not permitted")


def require_module(name: str, install_command: str) -> None:
    """Skip or fail the test if a Python package is missing."""
    if importlib.util.find_spec(name) is None:
        _skip_or_fail(f"{name} is not installed: {install_command}")


def require_space_for_expert_copies(directory: Path) -> None:
    """Skip or fail the test if a daemon in `directory` would refuse to make host copies of experts."""
    try:
        file_system_capacity(directory).require(1 << 28, f"file system of {directory}")
    except OSError as error:
        _skip_or_fail(f"the temporary directory's file system is too full for host expert copies: {error.strerror}")


def _skip_or_fail(reason: str) -> NoReturn:
    if _all_required():
        pytest.fail(f"{reason} (REQUIRE_TOOLS is set)")
    pytest.skip(reason)


def _all_required() -> bool:
    return os.environ.get("REQUIRE_TOOLS", "") not in ("", "0")


def _describe_missing(missing: list[str]) -> str:
    if not PACKAGES.keys() >= set(missing):
        return f"{', '.join(missing)} not installed: bash scripts/tools.sh"
    packages = " ".join(PACKAGES[name] for name in missing)
    return f"{', '.join(missing)} not installed: apt-get install {packages}"
