"""vLLM's scratch memory has room for the tokens of a group that has grown."""

import weakref

import pytest
import torch
from vllm.v1.worker.workspace import WorkspaceManager

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.workspace import Workspace

pytestmark = pytest.mark.contract

OF_A_RANK = 4 << 20


def step(manager, members):
    (scratch,) = manager.get_simultaneous(((members, OF_A_RANK), torch.uint8))
    return scratch


@pytest.fixture
def manager(monkeypatch):
    """Of a rank that has captured graphs for a group of two."""
    monkeypatch.setattr(torch.accelerator, "empty_cache", lambda: None)
    manager = WorkspaceManager(torch.device("cpu"))
    step(manager, 2)
    manager.lock()
    return manager


def test_it_grows_with_the_group_and_what_graphs_use_stays(manager):
    first, workspace = weakref.ref(manager._current_workspaces[0]), Workspace(manager, 2)
    with pytest.raises(AssertionError, match="locked"):
        step(manager, 3)
    for members in (3, 5):
        workspace.make_room(members)
        largest = step(manager, members)
    workspace.make_room(4)
    assert step(manager, 4).data_ptr() == largest.data_ptr() != first().data_ptr()


def test_without_memory_the_group_before_can_go_on(manager, monkeypatch):
    def full(*_):
        raise torch.OutOfMemoryError

    workspace = Workspace(manager, 2)
    monkeypatch.setattr(torch.Tensor, "new_empty", full)
    with pytest.raises(PeerLost, match="tokens of 3 ranks"):
        workspace.make_room(3)
    workspace.make_room(2)
    assert len(step(manager, 2)) == 2
