"""Picks up renewed TLS certificates from disk, like vLLM's `--enable-ssl-refresh`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.settings.tls import TlsConfig
from watchdog.system import linux

if TYPE_CHECKING:
    import uvicorn

POLL_INTERVAL_S = 2.0


async def watch_files(paths: Iterable[str], on_change: Callable[[], None], interval_s: float = POLL_INTERVAL_S) -> None:
    """Call `on_change` when changed files have settled for one interval. A certificate and its key change in turn."""
    read_stamps = partial(_read_stamps, tuple(paths))
    applied = current = read_stamps()
    while True:
        await asyncio.sleep(interval_s)
        previous, current = current, await run_in_daemon_thread(read_stamps)
        if current == previous and current != applied:
            applied = current
            on_change()


def reload_certificate(tls: TlsConfig | None, config: uvicorn.Config) -> None:
    """Load the current certificate files into a running server. Raise ConfigError if they are unusable."""
    if tls is not None and config.loaded and config.ssl is not None:
        tls.load_into(config.ssl)


async def reload_certificate_async(tls: TlsConfig, config: uvicorn.Config) -> None:
    """Like `reload_certificate`, but without blocking the loop. On ConfigError or OSError the server is unchanged.

    The thread only copies the files, because OpenSSL does not allow changing a context while another thread uses it.
    """
    copy, files = await run_in_daemon_thread(partial(_copy_to_memory, tls))
    with files:
        reload_certificate(copy, config)


def _copy_to_memory(tls: TlsConfig) -> tuple[TlsConfig, ExitStack]:
    """Return a validated config that points to in-memory copies of the files, and an ExitStack that closes them."""
    tls.check()  # so that errors name the real files
    with ExitStack() as files:

        def copy_file(path: str) -> str:
            files.callback(os.close, fd := linux.memfd_create("certificate"))
            (copy := Path(f"/proc/self/fd/{fd}")).write_bytes(Path(path).read_bytes())
            return str(copy)

        keyfile, ca_certs = tls.keyfile and copy_file(tls.keyfile), tls.ca_certs and copy_file(tls.ca_certs)
        copy = replace(tls, certfile=copy_file(tls.certfile), keyfile=keyfile, ca_certs=ca_certs)
        copy.check()  # the files may have changed since the first check
        return copy, files.pop_all()


def _read_stamps(paths: Iterable[str]) -> dict[str, tuple[int, int, int]]:
    """Return the inode, size and modification time of each file that exists."""
    stamps = {}
    for path in paths:
        with suppress(OSError):
            stat = os.stat(path)
            stamps[path] = stat.st_ino, stat.st_size, stat.st_mtime_ns
    return stamps
