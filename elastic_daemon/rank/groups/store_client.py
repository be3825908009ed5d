"""A rank's client of the rendezvous store, which ends with the supervisor that has it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from weakref import WeakKeyDictionary

from torch.distributed import PrefixStore, Store, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.groups.leavable import begin, outcome_of, run_leavable
from elastic_daemon.wire.rank_messages import Rendezvous

WAIT_S = 300.0
"""For an answer of the store, as torch has it."""
BRIEF_S = 1.0
"""For a connection that is made without a thread: no fence is answered meanwhile."""

_spares: WeakKeyDictionary[Store, Store] = WeakKeyDictionary()
"""Second connections at which nobody waits, by the first."""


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
            if self._connecting is None or _has_failed(self._connecting, is_void):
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


@contextlib.contextmanager
def second_connection(store: Store, is_void: Callable[[], bool]) -> Iterator[Store]:
    """For a thread that may be left: one that it waits at is locked for all others. Raises RuntimeError, PeerLost.

    It is kept for the next time, unless an error ends this. A new one costs each rank of a further host a TLS
    handshake, and the hub makes these one after the other.
    """
    own = _spares.pop(store, None)
    if own is None or _is_broken(own, is_void):
        own = run_leavable(store.clone, is_void, "store")  # it tries for minutes if the store is gone
    yield own
    _spares[store] = own


def _has_failed(connecting: Future[Store], is_void: Callable[[], bool]) -> bool:
    return connecting.done() and (connecting.exception() is not None or _is_broken(connecting.result(), is_void))


def _is_broken(store: Store, is_void: Callable[[], bool]) -> bool:
    """torch never connects again. Between hosts this connection may break alone, and is not used until a regroup.

    One that is silent until nobody waits any more counts as broken: a network that drops its packets resets nothing.
    """
    ask = store.num_keys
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
