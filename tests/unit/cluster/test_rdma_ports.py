"""When a rank blames an RDMA port of its own node, on a fake sysfs."""

import pytest

from elastic_daemon.errors import ElasticError
from elastic_daemon.node.network import RDMA_RETRY_TIMEOUT_S, RdmaPortMonitor
from elastic_daemon.node.processes.exit_status import may_be_caused_by_request

UP, DOWN = "4: ACTIVE", "1: DOWN"


@pytest.fixture
def set_state(tmp_path):
    def set_state(card, state):
        port = tmp_path / "sys/class/infiniband" / card / "ports/1"
        port.mkdir(parents=True, exist_ok=True)
        (port / "state").write_text(f"{state}\n")

    for card, state in (("mlx5_0", UP), ("mlx5_1", UP), ("mlx5_2", DOWN)):
        set_state(card, state)
    return set_state


def test_rank_exits_after_long_failures_with_a_lost_port(tmp_path, set_state):
    ports = RdmaPortMonitor(tmp_path)
    set_state("mlx5_1", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    with pytest.raises(ElasticError, match=r"\(mlx5_1:1\)") as raised:
        ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    assert not may_be_caused_by_request(str(raised.value))


def test_successful_connection_resets_the_timer_and_drops_unneeded_ports(tmp_path, set_state):
    ports = RdmaPortMonitor(tmp_path)
    set_state("mlx5_1", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    ports.on_connected()
    set_state("mlx5_0", DOWN)
    ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)
    with pytest.raises(ElasticError, match=r"\(mlx5_0:1\)"):
        ports.on_connect_failed(RDMA_RETRY_TIMEOUT_S / 2)


def test_port_that_was_never_up_or_has_recovered_is_not_blamed(tmp_path, set_state):
    ports = RdmaPortMonitor(tmp_path)
    set_state("mlx5_1", DOWN)
    with pytest.raises(ElasticError):
        ports.on_connect_failed(60)
    set_state("mlx5_1", UP)
    ports.on_connect_failed(60)
