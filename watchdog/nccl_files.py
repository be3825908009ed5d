"""NCCL's files of settings, which count where the environment says nothing. The daemon reads them with this too."""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Collection
from pathlib import Path

FILE_OF_HOST = "/etc/nccl.conf"


def in_nccl_files(names: Collection[str]) -> dict[str, str]:
    """As NCCL reads them: the first line for a name counts, and the user's file comes before the host's."""
    found: dict[str, str] = {}
    for file in (*_files_of_user(), FILE_OF_HOST):
        with contextlib.suppress(OSError):
            for line in Path(file).read_text(encoding="ascii", errors="ignore").splitlines():
                name, _, value = line.partition("=")
                if name in names and value.strip():
                    found.setdefault(name, value.strip())
    return found


def _files_of_user() -> list[str]:
    """NCCL 2.30 looks in `$HOME`, which need not be the home of the account. Other versions may look there."""
    if named := os.environ.get("NCCL_CONF_FILE"):
        return [named]
    homes = [os.environ.get("HOME")]
    with contextlib.suppress(KeyError):  # a user without a name
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)
    return [f"{home}/.nccl.conf" for home in homes if home]
