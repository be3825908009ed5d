"""Locates the files that accompany the code: the manual, the alert rules, the units, the locks and the installer."""

import os
import re
from functools import cache
from pathlib import Path

_CITED_PAGE = re.compile(r"(?<![\w./-])docs/[\w/-]+\.md")


@cache
def resource_dir() -> Path:
    """Return the checkout, or where pip put the wheel's data files. Both have the same layout."""
    parents = Path(__file__).absolute().parents[1:]
    candidates = (parents[0], *(parent / "share" / "elastic-daemon" for parent in parents))
    return next((path for path in candidates if os.path.exists(path / "systemd/elastic-daemon.service")), parents[0])


def locate_pages(text: str) -> str:
    """Replace each page of the manual that `text` cites with its path on this machine."""
    return _CITED_PAGE.sub(
        lambda page: str(path) if os.path.exists(path := resource_dir() / page[0]) else page[0], text
    )
