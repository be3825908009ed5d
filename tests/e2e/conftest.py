from collections.abc import Iterator

import pytest

from tests.e2e.cluster import Cluster
from tests.support.browser import Browser, browser


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    env = {"ELASTIC_RESTORE": "auto", "VLLM_ENABLE_RESPONSES_API_STORE": "1"}
    with Cluster(tmp_path_factory.mktemp("ed") / "run", "--data-parallel-size", "2", env=env) as running:
        yield running


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The bundled model on two ranks that restart when killed, shared by all tests that need no special flags."""
    return shared_cluster.reset()


@pytest.fixture
def chromium() -> Iterator[Browser]:
    with browser() as window:
        window.resize(1280, 900)
        yield window
