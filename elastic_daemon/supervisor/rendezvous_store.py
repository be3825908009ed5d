"""The store through which ranks build each epoch's groups. It runs in the supervisor, so it survives any rank."""

from __future__ import annotations

import secrets

from elastic_daemon.errors import explain_import_errors
from elastic_daemon.multinode.network import listen_on_loopback
from elastic_daemon.wire.rank_messages import Rendezvous


class RendezvousStore:
    """A torch TCPStore on a loopback socket. Left to itself, torch would listen on all interfaces."""

    def __init__(self) -> None:
        """Raise ElasticError if torch is missing or broken."""
        with explain_import_errors():
            from torch.distributed import TCPStore  # imported late, because it takes a second

        listener = listen_on_loopback()
        host, port, *_ = listener.getsockname()
        # The prefix separates this run's keys from stray ones of another run that used the same port. It is not a
        # secret: any local user can connect and list the keys.
        self.address = Rendezvous(host, port, secrets.token_hex(16))
        self._store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
