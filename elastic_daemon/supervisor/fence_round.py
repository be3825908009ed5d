"""No rank is told of a fence before all hosts have voided the epoch. Pure.

A rank that is told breaks its connections, and a peer could take the rest for a result. On one host a single store to
memory voids the epoch for all ranks (`host/fence_word.py`); each further host has such a word of its own.
"""

from __future__ import annotations

from collections.abc import Collection

from elastic_daemon.wire.rank_messages import RankAction


class FenceRound:
    """Holds back what is to be told to ranks, in order, while hosts have not answered."""

    def __init__(self) -> None:
        self._epoch = 0
        self._waiting: set[str] = set()
        self._held: list[RankAction] = []

    def begin(self, epoch: int, hosts: Collection[str]) -> None:
        """`hosts` have been asked to void all epochs before this one."""
        self._epoch = epoch
        self._waiting = set(hosts)

    def waits_for(self, host: str) -> bool:
        return host in self._waiting

    def pass_on(self, action: RankAction) -> tuple[RankAction, ...]:
        """What can be told now, of this and what was held back."""
        self._held.append(action)
        return self._release()

    def voided(self, host: str, epoch: int) -> tuple[RankAction, ...]:
        if epoch >= self._epoch:
            self._waiting.discard(host)
        return self._release()

    def lost(self, host: str) -> tuple[RankAction, ...]:
        """Nothing that its ranks compute counts any more."""
        self._waiting.discard(host)
        return self._release()

    def _release(self) -> tuple[RankAction, ...]:
        if self._waiting:
            return ()
        held, self._held = tuple(self._held), []
        return held
