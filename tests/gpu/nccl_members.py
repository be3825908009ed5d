"""Processes that share one GPU and form real NCCL groups. This module needs torch's CUDA build."""

import contextlib

import pytest
from torch.distributed import TCPStore

from bench.lib.child_process import spawn_child
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.rank.distributed import nccl

ENVIRONMENT = {**CHILD_ENV_DEFAULTS, **nccl.REQUIRED_NCCL_ENV, "NCCL_MULTI_RANK_GPU_ENABLE": "1"}
START_TIMEOUT_S, CONNECT_TIMEOUT_S, ABORT_TIMEOUT_S = 120.0, 30.0, 10.0


@contextlib.contextmanager
def started_members(run_member, count=3, environment=ENVIRONMENT):
    """Start processes that run `run_member(pipe, aborted, store_port)`, and wait until they are ready."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with pytest.MonkeyPatch.context() as patched:
        for name, value in environment.items():
            patched.setenv(name, value)
        started = [spawn_child(run_member, store.port) for _ in range(count)]
    try:
        for member in started:
            assert member.receive(START_TIMEOUT_S) == "ready"
        yield started
    finally:
        for member in started:
            member.kill()


def abort_when(aborted, group):
    """Abort the group on a fence, like a rank's control thread."""
    aborted.wait()
    group.abort()


def kill_and_abort(victim, survivors):
    """Kill `victim`, and wait until both survivors have left the group and can join another."""
    victim.kill()
    for survivor in survivors:
        survivor.stop_event.set()
    assert [survivor.receive(ABORT_TIMEOUT_S + 2.0) for survivor in survivors] == [True, True]
    for survivor in survivors:
        survivor.stop_event.clear()
