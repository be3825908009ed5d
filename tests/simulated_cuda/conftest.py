"""The daemon that the tests of this stage share."""

from collections.abc import Iterator

import pytest

from elastic_daemon.wire.corruption_fault import fault_environment
from tests.chaos.integrity.corruption import forget_findings
from tests.simulated_cuda.cluster import SimulatedCudaCluster
from tests.simulated_cuda.protocol import MISUSE_EVENT

FLAGS = ("--data-parallel-size", "3", "--spare-gpus", "1", "--survive-losses", "1", "--restore", "auto")


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimulatedCudaCluster]:
    directory = tmp_path_factory.mktemp("cuda")
    with SimulatedCudaCluster(directory / "run", *FLAGS, env=fault_environment(directory)) as running:
        yield running


@pytest.fixture
def cluster(shared: SimulatedCudaCluster) -> Iterator[SimulatedCudaCluster]:
    """Three ranks, with the KV pool and integrity checks. Lost ranks restart; a test must undo any scaling."""
    yield forget_findings(shared)
    assert not shared.logged(MISUSE_EVENT)
