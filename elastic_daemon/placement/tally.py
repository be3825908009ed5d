"""When enough tokens are counted for experts to move by them.

A few answers want other experts than the next few. Whoever followed each window would move most layers each time, and
at a load at which a step is too small to gain by it.
"""

from __future__ import annotations

from typing import Final

from elastic_daemon.placement.model import IntArray

ENOUGH: Final = 300_000
"""Tokens that a rank has computed in a layer, on average."""


class Tally:
    """Adds up the loads of an epoch's windows. A load is balanced when it has twice the tokens of the one before, or
    `enough` in a layer. All ranks add the same loads, and so decide alike."""

    def __init__(self, enough: int, before: IntArray | None = None) -> None:
        """`before`: the last load of an earlier epoch."""
        self._enough = enough
        self._before = 0 if before is None else _tokens(before)
        self._load: IntArray | None = None

    def add(self, window: IntArray) -> IntArray | None:
        """The load to balance by, [layers, E] as `window`; None while it has too few tokens."""
        load = window if self._load is None else self._load + window
        if (tokens := _tokens(load)) < max(1, min(2 * self._before, self._enough)):
            self._load = load
            return None
        self._load, self._before = None, tokens
        return load


def _tokens(load: IntArray) -> int:
    return int(load.sum()) // len(load)
