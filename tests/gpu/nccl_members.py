"""Processes that form groups over real NCCL, on one GPU that they share. Builds of torch for CPUs cannot import it."""

from __future__ import annotations

import contextlib

import pytest
from torch.distributed import TCPStore

from bench.lib.child_process import spawn_child
from elastic_daemon.process.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.rank.distributed import nccl

ENVIRONMENT = {**CHILD_ENV_DEFAULTS, **nccl.REQUIRED_NCCL_ENV, "NCCL_MULTI_RANK_GPU_ENABLE": "1"}
STARTED_S, MET_S, FREED_S = 120.0, 30.0, 10.0


@contextlib.contextmanager
def started_members(take_part, count=3, environment=ENVIRONMENT):
    """Each runs `take_part(orders, void, port of the store)`, and has said that it is ready."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with pytest.MonkeyPatch.context() as patched:
        for name, value in environment.items():
            patched.setenv(name, value)
        started = [spawn_child(take_part, store.port) for _ in range(count)]
    try:
        for member in started:
            assert member.receive(STARTED_S) == "ready"
        yield started
    finally:
        for member in started:
            member.kill()


def abort_when(void, group):
    """As a rank's control thread does, which hears of a fence."""
    void.wait()
    group.abort()


def lose(victim, survivors):
    """Both survivors leave their group, and may meet in another one afterwards."""
    victim.kill()
    for survivor in survivors:
        survivor.stop_event.set()
    assert [survivor.receive(FREED_S + 2.0) for survivor in survivors] == [True, True]
    for survivor in survivors:
        survivor.stop_event.clear()
