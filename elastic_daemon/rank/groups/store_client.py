"""A rank's client of the rendezvous store, which ends with the supervisor that has it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta

from torch.distributed import PrefixStore, Store, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.groups.leavable import begin, outcome_of
from elastic_daemon.wire.rank_messages import Rendezvous

WAIT_S = 300.0
"""For an answer of the store, as torch has it."""
BRIEF_S = 1.0
"""For a connection that is made without a thread: no fence is answered meanwhile."""


def connect_store(place: Rendezvous, within_s: float = WAIT_S) -> Store:
    store = TCPStore(place.host, place.port, timeout=timedelta(seconds=within_s), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=WAIT_S))
    return PrefixStore(place.prefix, store)


class StoreClient:
    """Connects in a thread of its own. The supervisor may have died since it named the place: torch then tries for
    minutes, while the next one waits for the answer to its fence."""

    def __init__(self, place: Rendezvous) -> None:
        self._place = place
        self._connecting = self._begin()

    def store(self, is_void: Callable[[], bool]) -> Store:
        """Raises PeerLost when it cannot be reached, or `is_void()` says that nobody waits for it. The next call tries
        again, and a connection that has broken is replaced."""
        try:
            if self._connecting is None or _is_broken(self._connecting, is_void):
                self._connecting = self._begin() or self._connect_here()
            return outcome_of(self._connecting, is_void)
        except RuntimeError as error:
            raise PeerLost(f"the rendezvous store cannot be reached: {error}") from error

    def _begin(self) -> Future[Store] | None:
        """None: there is no room for a thread."""
        with contextlib.suppress(RuntimeError):
            return begin(lambda: connect_store(self._place), "store")
        return None

    def _connect_here(self) -> Future[Store]:
        connected: Future[Store] = Future()
        connected.set_result(connect_store(self._place, BRIEF_S))
        return connected


def _is_broken(connecting: Future[Store], is_void: Callable[[], bool]) -> bool:
    """torch never connects again. Between hosts this connection may break alone, and is not used until a regroup.

    One that is silent until nobody waits any more counts as broken: a network that drops its packets resets nothing.
    """
    if not connecting.done():
        return False
    if connecting.exception():
        return True
    ask = connecting.result().num_keys
    try:
        try:
            answer = begin(ask, "store")
        except RuntimeError:  # no room for a thread
            ask()
        else:
            outcome_of(answer, is_void)
    except (RuntimeError, PeerLost):
        return True
    return False
