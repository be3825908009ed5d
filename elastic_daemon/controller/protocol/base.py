"""What events, actions and reports have in common."""

from __future__ import annotations

from dataclasses import dataclass

Column = tuple[tuple[int, ...], ...]  # expert ids by layer and slot: what a rank really holds
Tokens = tuple[tuple[int, ...], ...]  # by layer and expert: how many were routed there
Identity = tuple[int, int]  # (rank, incarnation)


@dataclass(frozen=True)
class Layout:
    """How a rank keeps the weights of experts. They go from rank to rank as bytes, so that all need the same `digest`.

    `kernels`: what they are laid out for, in words.
    """

    digest: str
    kernels: str
