"""The supervisor's message to a node about its host copies of experts."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class KnownCopies:
    """The node's host copies that the controller relies on, as (layer, expert), sent after any change. The `needed`
    ones are evicted last. The `redundant` ones have several replicas. The `obsolete` ones are deleted at once, because
    their experts have moved to other nodes."""

    needed: tuple[tuple[int, int], ...] = ()
    redundant: tuple[tuple[int, int], ...] = ()
    obsolete: tuple[tuple[int, int], ...] = ()
