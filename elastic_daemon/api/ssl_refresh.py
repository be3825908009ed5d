"""Certificates that are renewed on disk, served without a reload: what vLLM's `--enable-ssl-refresh` does."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import uvicorn

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.settings.tls import TlsConfig
from watchdog.system import linux

POLL_INTERVAL_S = 2.0

FileStamp = tuple[int, int, int] | None
"""Inode, size and time of the last write: what changes when a file is written or replaced. None: it is not there."""


class ChangeDebouncer:
    """Says when something that is looked at now and then has changed and stands still again.

    A certificate and its key are two files, which are not replaced at once.
    """

    def __init__(self, initial: object) -> None:
        self._applied = self._last_seen = initial

    def update(self, current: object) -> bool:
        """Whether it is not what was used before, and as it was at the last look; then it is what is used."""
        changed = current == self._last_seen and current != self._applied
        if changed:
            self._applied = current
        self._last_seen = current
        return changed


async def watch_files(paths: Iterable[str], on_change: Callable[[], None], interval_s: float = POLL_INTERVAL_S) -> None:
    """Call `changed` when files are not as they were, and have stood still since the last look. Until cancelled."""
    watched = tuple(paths)
    settled = ChangeDebouncer(read_stamps(watched))
    while True:
        await asyncio.sleep(interval_s)
        if settled.update(await run_in_daemon_thread(partial(read_stamps, watched))):
            on_change()


def reload_certificate(tls: TlsConfig | None, config: uvicorn.Config) -> None:
    """Have a server use its certificate as the files have it now. One that has read none yet will read these.

    Raises ConfigError.
    """
    if tls is not None and config.loaded and config.ssl is not None:
        tls.load_into(config.ssl)


async def reload_certificate_async(tls: TlsConfig, config: uvicorn.Config) -> None:
    """As `renew`, but the loop waits for no storage, and files that do not work leave the server as it is.

    A thread only reads them: OpenSSL does not guard a context that changes while connections are made of it.
    Raises ConfigError or OSError.
    """
    copy, files = await run_in_daemon_thread(partial(_copy_to_memory, tls))
    with files:
        reload_certificate(copy, config)


def _copy_to_memory(tls: TlsConfig) -> tuple[TlsConfig, ExitStack]:
    """With copies of its files, which work, and what closes these."""
    tls.check()  # its errors name the real files
    with ExitStack() as files:

        def copied(path: str) -> str:
            files.callback(os.close, fd := linux.memfd_create("certificate"))
            (copy := Path(f"/proc/self/fd/{fd}")).write_bytes(Path(path).read_bytes())
            return str(copy)

        keyfile, ca_certs = tls.keyfile and copied(tls.keyfile), tls.ca_certs and copied(tls.ca_certs)
        copy = replace(tls, certfile=copied(tls.certfile), keyfile=keyfile, ca_certs=ca_certs)
        copy.check()  # they may have changed just now
        return copy, files.pop_all()


def read_stamps(paths: Iterable[str]) -> tuple[FileStamp, ...]:
    return tuple(_read_stamp(path) for path in paths)


def _read_stamp(path: str) -> FileStamp:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns
