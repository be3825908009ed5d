"""What events, actions and reports have in common."""

from __future__ import annotations

from dataclasses import dataclass

ExpertMap = tuple[tuple[int, ...], ...]  # expert ids by layer and slot: what a rank really holds
Tokens = tuple[tuple[int, ...], ...]  # by layer and expert: how many were routed there
Identity = tuple[int, int]  # (rank, incarnation)


@dataclass(frozen=True)
class Layout:
    """How a rank exchanges tokens, and keeps the weights of experts that can move. All need the same `digest`.

    `kernels`: the same in words, with the names of its kernels and its device.
    """

    digest: str
    kernels: str
