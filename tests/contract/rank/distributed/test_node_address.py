"""A rank process takes its network from its node."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from torch.distributed import HashStore

from elastic_daemon.node.interfaces import NCCL_ENV
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.zygote.fork_rank import select_network
from elastic_daemon.rank.distributed import socket_mesh
from elastic_daemon.rank.distributed.interruptible import always_false

pytestmark = pytest.mark.contract


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.setenv(NCCL_ENV, "lo")  # as in the zygote
    monkeypatch.setattr(socket_mesh, "_node", None)
    return FenceWord(tmp_path / "fence", writer=True)


@pytest.mark.parametrize(("chosen", "expected"), [(None, "lo"), ("=ib0,ib1", "=ib0,ib1"), ("", "^lo,docker")])
def test_nccl_gets_the_interfaces_of_the_node(node, tmp_path, chosen, expected):
    select_network(Mock(fence_word=tmp_path / "fence", nccl_ifname=chosen))
    assert os.environ[NCCL_ENV] == expected


def test_each_mesh_has_the_current_address_at_both_ends(node, tmp_path):
    select_network(Mock(fence_word=tmp_path / "fence", nccl_ifname="=lo"))
    for node.address in ("127.0.0.2", "127.0.0.3"):
        with ThreadPoolExecutor(2) as threads:
            meshes = list(threads.map(socket_mesh.connect_mesh, [HashStore()] * 2, (0, 1), (2, 2), [always_false] * 2))
        assert {sock.getsockname()[0] for mesh in meshes for sock in mesh._sockets.values()} == {node.address}
        for mesh in meshes:
            mesh.close()
