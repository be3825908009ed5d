import contextlib
import os

import pytest

from bench.lib.gateway import write_key
from bench.lib.request_kinds import SERVE_FLAGS
from tests.e2e.cluster import Cluster
from tests.support.gateway import KEY


def start_daemon(directory, name, *flags, **options):
    key = write_key(directory / "daemon.key", KEY)
    return Cluster(
        directory / name, "--data-parallel-size", "2", "--gateway-key", str(key), *SERVE_FLAGS, *flags, **options
    )


def signal_all(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def processes_of(daemon):
    return [daemon.process.pid, *daemon.descendants()]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with start_daemon(tmp_path_factory.mktemp("gw"), "a") as running:
        yield running
