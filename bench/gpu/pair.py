"""Two processes that measure something over NCCL, in the environment of ranks."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from bench import members
from bench.gpu.life import GPU_ENVIRONMENT
from elastic_daemon.host.launcher import CHILD_ENVIRONMENT


@contextlib.contextmanager
def pair(body: Callable[..., None], *arguments: Any) -> Iterator[list[members.Member]]:
    """Each runs `body(orders, void, store, position, *arguments)` meanwhile. `store`: the file where they meet."""
    for name, value in {**CHILD_ENVIRONMENT, **GPU_ENVIRONMENT}.items():
        os.environ.setdefault(name, value)
    with tempfile.TemporaryDirectory() as directory:
        peers = [members.start(body, f"{directory}/store", position, *arguments) for position in range(2)]
        try:
            yield peers
        finally:
            for peer in peers:
                peer.kill()
