"""Starts two processes for an NCCL measurement, with the same environment as ranks."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from bench.gpu_drill.session import GPU_ENVIRONMENT
from bench.lib import child_process
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS


@contextlib.contextmanager
def start_nccl_pair(target: Callable[..., None], *args: Any) -> Iterator[list[child_process.ChildProcess]]:
    """Run `target(pipe, stop_event, store_path, position, *args)` in both processes, and kill them on exit."""
    for name, value in {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT}.items():
        os.environ.setdefault(name, value)
    with tempfile.TemporaryDirectory() as directory:
        peers = [child_process.spawn_child(target, f"{directory}/store", position, *args) for position in range(2)]
        try:
            yield peers
        finally:
            for peer in peers:
                peer.kill()
