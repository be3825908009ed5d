"""Two processes that measure something over NCCL, in the environment of ranks."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from bench.gpu_drill.session import GPU_ENVIRONMENT
from bench.lib import child_process
from elastic_daemon.process.launcher import CHILD_ENV_DEFAULTS


@contextlib.contextmanager
def start_nccl_pair(target: Callable[..., None], *arguments: Any) -> Iterator[list[child_process.ChildProcess]]:
    """Each runs `body(orders, void, store, position, *arguments)` meanwhile. `store`: the file where they meet."""
    for name, value in {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT}.items():
        os.environ.setdefault(name, value)
    with tempfile.TemporaryDirectory() as directory:
        peers = [child_process.spawn_child(target, f"{directory}/store", position, *arguments) for position in range(2)]
        try:
            yield peers
        finally:
            for peer in peers:
                peer.kill()
