"""A rank's client of the rendezvous store, which ends with the supervisor that has it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from weakref import WeakKeyDictionary

from torch.distributed import PrefixStore, Store, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.interruptible import run_in_thread, run_interruptible, wait_interruptible
from elastic_daemon.wire.rank_messages import Rendezvous

STORE_TIMEOUT_S = 300.0
"""For an answer of the store, as torch has it."""
BLOCKING_CONNECT_TIMEOUT_S = 1.0
"""For a connection that is made without a thread: no fence is answered meanwhile."""

_spare_connections: WeakKeyDictionary[Store, Store] = WeakKeyDictionary()
"""Second connections at which nobody waits, by the first."""


def connect_store(rendezvous: Rendezvous, timeout_s: float = STORE_TIMEOUT_S) -> Store:
    store = TCPStore(rendezvous.host, rendezvous.port, timeout=timedelta(seconds=timeout_s), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=STORE_TIMEOUT_S))
    return PrefixStore(rendezvous.prefix, store)


class StoreClient:
    """Connects in a thread of its own. The supervisor may have died since it named the place: torch then tries for
    minutes, while the next one waits for the answer to its fence."""

    def __init__(self, rendezvous: Rendezvous) -> None:
        self._rendezvous = rendezvous
        self._connecting = self._connect_async()

    def get_store(self, is_aborted: Callable[[], bool]) -> Store:
        """Raises PeerLost when it cannot be reached, or `is_void()` says that nobody waits for it. The next call tries
        again, and a connection that has broken is replaced."""
        try:
            if self._connecting is None or _has_failed(self._connecting, is_aborted):
                self._connecting = self._connect_async() or self._connect_blocking()
            return wait_interruptible(self._connecting, is_aborted)
        except RuntimeError as error:
            raise PeerLost(f"the rendezvous store cannot be reached: {error}") from error

    def _connect_async(self) -> Future[Store] | None:
        """None: there is no room for a thread."""
        with contextlib.suppress(RuntimeError):
            return run_in_thread(lambda: connect_store(self._rendezvous), "store")
        return None

    def _connect_blocking(self) -> Future[Store]:
        connected: Future[Store] = Future()
        connected.set_result(connect_store(self._rendezvous, BLOCKING_CONNECT_TIMEOUT_S))
        return connected


@contextlib.contextmanager
def borrow_connection(store: Store, is_aborted: Callable[[], bool]) -> Iterator[Store]:
    """For a thread that may be left: one that it waits at is locked for all others. Raises RuntimeError, PeerLost.

    It is kept for the next time, unless an error ends this. A new one costs each rank of a further host a TLS
    handshake, and the hub makes these one after the other.
    """
    own = _spare_connections.pop(store, None)
    if own is None or _is_broken(own, is_aborted):
        own = run_interruptible(store.clone, is_aborted, "store")  # it tries for minutes if the store is gone
    yield own
    _spare_connections[store] = own


def _has_failed(connecting: Future[Store], is_aborted: Callable[[], bool]) -> bool:
    return connecting.done() and (connecting.exception() is not None or _is_broken(connecting.result(), is_aborted))


def _is_broken(store: Store, is_aborted: Callable[[], bool]) -> bool:
    """torch never connects again. Between hosts this connection may break alone, and is not used until a regroup.

    One that is silent until nobody waits any more counts as broken: a network that drops its packets resets nothing.
    """
    ask = store.num_keys
    try:
        try:
            answer = run_in_thread(ask, "store")
        except RuntimeError:  # no room for a thread
            ask()
        else:
            wait_interruptible(answer, is_aborted)
    except (RuntimeError, PeerLost):
        return True
    return False
