"""The rendezvous store, where ranks meet to build the groups of an epoch. It lives with the supervisor, not a rank."""

from __future__ import annotations

import secrets

from elastic_daemon.errors import missing_engine_error
from elastic_daemon.multinode.network import listen_on_loopback
from elastic_daemon.wire.rank_messages import Rendezvous


class RendezvousStore:
    """A torch TCPStore behind a listener of ours: torch's own would listen on all interfaces."""

    def __init__(self) -> None:
        """Raises ConfigError when torch is not installed."""
        try:
            from torch.distributed import TCPStore  # here, since importing torch takes a second
        except ImportError as error:
            raise missing_engine_error(error) from error

        listener = listen_on_loopback()
        host, port, *_ = listener.getsockname()
        # The prefix keeps names of one run apart from what strays in from another, whose store had the same port. It is
        # no secret: any local user can connect, and the store lists all its names to whoever asks.
        self.address = Rendezvous(host, port, secrets.token_hex(16))
        self._store = TCPStore(
            self.address.host,
            self.address.port,
            is_master=True,
            wait_for_workers=False,
            master_listen_fd=listener.detach(),
        )
