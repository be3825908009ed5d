"""Sends a large message over a new group's transport, since a link may pass only small ones."""

import contextlib
import threading
from collections.abc import Callable
from typing import Final

import torch

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections

MESSAGE_FLOATS: Final = 1 << 18
POLL_INTERVAL_S: Final = 0.01


def exchange_and_close(connections: EpochConnections, device: torch.device, is_aborted: Callable[[], bool]) -> None:
    """Raise PeerLost on failure, or once `is_aborted` returns True."""
    done = threading.Event()

    def abort_when_due() -> None:
        while not done.wait(POLL_INTERVAL_S):
            if is_aborted():
                connections.abort()

    watcher = threading.Thread(target=abort_when_due, name="pair-check", daemon=True)
    watcher.start()
    with contextlib.closing(connections):
        try:
            connections.device.allreduce([torch.zeros(MESSAGE_FLOATS, dtype=torch.float32, device=device)]).wait()
            connections.device.synchronize()
        except RuntimeError as error:
            raise PeerLost(str(error)) from error
        finally:
            done.set()
            watcher.join()
