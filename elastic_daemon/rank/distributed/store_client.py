"""A rank's client of the rendezvous store, which runs in the supervisor and exits with it."""

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import timedelta
from weakref import WeakKeyDictionary

from torch.distributed import PrefixStore, Store, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.interruptible import run_in_thread, run_interruptible, wait_interruptible
from elastic_daemon.wire.rank_messages import Rendezvous

STORE_TIMEOUT_S = 300.0  # torch's default
BLOCKING_CONNECT_TIMEOUT_S = 1.0  # short, because the rank cannot answer a fence meanwhile

_spare_connections: WeakKeyDictionary[Store, Store] = WeakKeyDictionary()  # idle clones, by the original


def connect_store(rendezvous: Rendezvous, timeout_s: float = STORE_TIMEOUT_S) -> Store:
    store = TCPStore(rendezvous.host, rendezvous.port, timeout=timedelta(seconds=timeout_s), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=STORE_TIMEOUT_S))
    return PrefixStore(rendezvous.prefix, store)


class StoreClient:
    """Connects in a thread, because torch retries a dead supervisor for minutes while the next one awaits a fence."""

    def __init__(self, rendezvous: Rendezvous) -> None:
        self._rendezvous = rendezvous
        self._connecting = self._connect_async()

    def get_store(self, is_aborted: Callable[[], bool]) -> Store:
        """Return a working connection, replacing a broken one. Raises PeerLost if unreachable or `is_aborted()`."""
        try:
            if self._connecting is None or _has_failed(self._connecting, is_aborted):
                self._connecting = self._connect_async() or self._connect_blocking()
            return wait_interruptible(self._connecting, is_aborted)
        except RuntimeError as error:
            raise PeerLost(f"the rendezvous store cannot be reached: {error}") from error

    def _connect_async(self) -> Future[Store] | None:
        """Return None if no thread can be started."""
        with contextlib.suppress(RuntimeError):
            return run_in_thread(lambda: connect_store(self._rendezvous), "store")
        return None

    def _connect_blocking(self) -> Future[Store]:
        connected: Future[Store] = Future()
        connected.set_result(connect_store(self._rendezvous, BLOCKING_CONNECT_TIMEOUT_S))
        return connected


@contextlib.contextmanager
def borrow_connection(store: Store, is_aborted: Callable[[], bool]) -> Iterator[Store]:
    """Lend a second connection to a thread that may be abandoned, since waiting on a connection locks it for all.

    The connection is reused unless the block raises: on a worker node a new one costs a TLS handshake, and the head
    node performs those one at a time. Raises RuntimeError or PeerLost.
    """
    connection = _spare_connections.pop(store, None)
    if connection is None or _is_broken(connection, is_aborted):
        connection = run_interruptible(store.clone, is_aborted, "store")  # retries for minutes if the store is gone
    yield connection
    _spare_connections[store] = connection


def _has_failed(connecting: Future[Store], is_aborted: Callable[[], bool]) -> bool:
    return connecting.done() and (connecting.exception() is not None or _is_broken(connecting.result(), is_aborted))


def _is_broken(store: Store, is_aborted: Callable[[], bool]) -> bool:
    """Probe a connection. Between nodes it can break unnoticed before a regroup, and torch never reconnects.

    No reply before the abort also counts as broken, because a network that drops packets sends no reset.
    """
    probe = store.num_keys
    try:
        try:
            future = run_in_thread(probe, "store")
        except RuntimeError:  # no thread can be started
            probe()
        else:
            wait_interruptible(future, is_aborted)
    except (RuntimeError, PeerLost):
        return True
    return False
