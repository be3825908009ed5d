"""When a rank blames a port of its own host, which is a folder here."""

import pytest

from elastic_daemon.errors import ElasticError
from elastic_daemon.multinode.network import RDMA_RETRY_TIMEOUT_S, RdmaPortMonitor
from elastic_daemon.process.exit_status import may_be_caused_by_request

UP, DOWN = "4: ACTIVE", "1: DOWN"


@pytest.fixture
def put(tmp_path):
    def put(card, state):
        port = tmp_path / "sys/class/infiniband" / card / "ports/1"
        port.mkdir(parents=True, exist_ok=True)
        (port / "state").write_text(f"{state}\n")

    for card, state in (("mlx5_0", UP), ("mlx5_1", UP), ("mlx5_2", DOWN)):
        put(card, state)
    return put


def test_a_rank_ends_when_groups_have_failed_for_long_without_its_port(tmp_path, put):
    ports = RdmaPortMonitor(tmp_path)
    put("mlx5_1", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    with pytest.raises(ElasticError, match=r"\(mlx5_1:1\)") as ended:
        ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    assert not may_be_caused_by_request(str(ended.value))


def test_a_group_that_is_made_clears_the_time_and_the_ports_that_it_did_without(tmp_path, put):
    ports = RdmaPortMonitor(tmp_path)
    put("mlx5_1", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    ports.on_connected()
    put("mlx5_0", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    with pytest.raises(ElasticError, match=r"\(mlx5_0:1\)"):
        ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)


def test_a_port_that_was_never_up_or_is_up_again_is_not_to_blame(tmp_path, put):
    ports = RdmaPortMonitor(tmp_path)
    put("mlx5_1", DOWN)
    with pytest.raises(ElasticError):
        ports.on_connect_failed(60)
    put("mlx5_1", UP)
    ports.on_connect_failed(60)
