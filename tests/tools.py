"""What tests need and the project does not install, mostly programs: where that is missing, they are skipped.

With `REQUIRE_TOOLS=1` in the environment they fail instead: for a machine that is to have them all.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from elastic_daemon.host.memory_limits import file_system_room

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
    "dbus-daemon": "dbus",
}
"""Programs, and the packages of Debian that have them."""


def require(*programs: str) -> None:
    """Skip the test, or fail it, where one of `programs` is missing."""
    if missing := [name for name in programs if not have(name)]:
        pytest.skip(_told(missing))


def have(program: str) -> bool:
    """Whether it is there, for a test that can do without. Fails where it has to be."""
    found = shutil.which(program) is not None
    if not found and _all_required():
        pytest.fail(f"{_told([program])}, and REQUIRE_TOOLS is set")
    return found


def require_room_for_copies(folder: Path) -> None:
    """Skip the test, or fail it, where a daemon that runs in `folder` would make no copies of experts."""
    try:
        file_system_room(folder).require(1 << 28, f"file system of {folder}")
    except OSError as error:
        told = f"only {error.strerror}: set TMPDIR to an emptier one"
        if _all_required():
            pytest.fail(told)
        pytest.skip(told)


def _all_required() -> bool:
    return os.environ.get("REQUIRE_TOOLS", "") not in ("", "0")


def _told(missing: list[str]) -> str:
    packages = " ".join(PACKAGES[name] for name in missing)
    return f"no {' and no '.join(missing)} here: apt-get install {packages}"
