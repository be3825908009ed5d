"""Copies the heartbeat pages of worker nodes for the head node's watchdog."""

import base64
import contextlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from elastic_daemon.node.runtime.rank_files import try_unlink
from watchdog.heartbeat.remote_page import mark_unreachable, page_shows_compiling, remove_page_copy, write_page_copy
from watchdog.heartbeat.writer import page_path

MISSING_PAGE_TIMEOUT_S: Final = 5.0
"""How long a rank counts as unreachable if its node's heartbeats omit its page. The limit matters because the watchdog
detects no hangs while any rank is unreachable."""


class PageCopies:
    """All methods name ranks by incarnation."""

    def __init__(self, runtime_dir: Path) -> None:
        self._runtime_dir = runtime_dir
        self._pages: dict[int, tuple[float, bytes]] = {}  # with the time of arrival

    def update(self, ranks: Iterable[int], pages: Mapping[int, str], now: float) -> None:
        """Copy a node's `pages`, and flag those of its `ranks` that are missing, which would look like hangs."""
        missing = set(ranks)
        for incarnation, encoded in pages.items():
            with contextlib.suppress(OSError, ValueError):  # the next heartbeat follows shortly
                write_page_copy(self._runtime_dir, incarnation, page := base64.b64decode(encoded, validate=True))
                self._pages[incarnation] = now, page
                missing.discard(incarnation)
        for incarnation in missing:
            if incarnation in self._pages and now - self._pages[incarnation][0] <= MISSING_PAGE_TIMEOUT_S:
                self.mark_stale(incarnation)
            else:
                self._pages.pop(incarnation, None)
                with contextlib.suppress(OSError):  # there is no copy
                    remove_page_copy(self._runtime_dir, incarnation)

    def mark_stale(self, incarnation: int) -> None:
        with contextlib.suppress(OSError):  # the rank has no page yet
            mark_unreachable(self._runtime_dir, incarnation)

    def remove(self, incarnation: int) -> None:
        self._pages.pop(incarnation, None)
        try_unlink(page_path(self._runtime_dir, incarnation))

    def is_compiling(self, incarnation: int) -> bool:
        return incarnation in self._pages and page_shows_compiling(self._pages[incarnation][1])
