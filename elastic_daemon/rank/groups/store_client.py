"""A rank's client of the rendezvous store, which ends with the supervisor that has it."""

from __future__ import annotations

from collections.abc import Callable

from torch.distributed import PrefixStore, Store, TCPStore

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.groups.leavable import begin, outcome_of
from elastic_daemon.wire.rank_messages import Rendezvous


def connect_store(place: Rendezvous) -> Store:
    return PrefixStore(place.prefix, TCPStore(place.host, place.port, is_master=False, wait_for_workers=False))


class StoreClient:
    """Connects in a thread of its own. The supervisor may have died since it named the place: torch then tries for
    minutes, while the next one waits for the answer to its fence."""

    def __init__(self, place: Rendezvous) -> None:
        self._connecting = begin(lambda: connect_store(place), "store")

    def store(self, is_void: Callable[[], bool]) -> Store:
        """Raises PeerLost when it cannot be reached, or `is_void()` says that nobody waits for it."""
        try:
            return outcome_of(self._connecting, is_void)
        except RuntimeError as error:
            raise PeerLost(f"the rendezvous store cannot be reached: {error}") from error
