import pytest

from tests.unit.head.supervisor.harness import make_supervisors


@pytest.fixture
def supervisors(clean_environment, socket_dir):
    with make_supervisors(socket_dir) as factory:
        yield factory
