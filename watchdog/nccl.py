"""NCCL's result codes and configuration files.

NCCL RAS is deliberately not queried. It answers for a rank whose main thread hangs, takes 5 s, and has crashed the
healthy process that answers (NVIDIA/nccl issues 1762 and 2346).
"""

import contextlib
import os
import pwd
from collections.abc import Collection
from pathlib import Path

NCCL_ERROR_NAMES = {  # ncclResult_t in nccl.h of NCCL 2.28
    1: "unhandled CUDA error",
    2: "system error",
    3: "internal error",
    4: "invalid argument",
    5: "invalid usage",
    6: "remote error",
}
NCCL_IN_PROGRESS = 7  # not an error
NCCL_PEER_ERRORS = frozenset({2, 6})
"""Errors that point to a peer or the network, such as a closed socket, and not to the rank that reports them."""

SYSTEM_CONF_FILE = "/etc/nccl.conf"


def describe_nccl_error(code: int) -> str:
    return f"{NCCL_ERROR_NAMES.get(code, 'error')} ({code})"


def read_nccl_conf(names: Collection[str]) -> dict[str, str]:
    """Read settings from NCCL's configuration files. As in NCCL, the first value wins, and user files come first."""
    settings: dict[str, str] = {}
    for file in (*_user_conf_files(), SYSTEM_CONF_FILE):
        with contextlib.suppress(OSError):
            for line in Path(file).read_text(encoding="ascii", errors="ignore").splitlines():
                name, _, value = line.partition("=")
                if name in names and value.strip():
                    settings.setdefault(name, value.strip())
    return settings


def _user_conf_files() -> list[str]:
    """Return the user's files. NCCL 2.30 looks in `$HOME`; other versions may use the account's home directory."""
    if path := os.environ.get("NCCL_CONF_FILE"):
        return [path]
    homes = [os.environ.get("HOME")]
    with contextlib.suppress(KeyError):  # the user has no passwd entry
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)
    return [f"{home}/.nccl.conf" for home in homes if home]
