"""The model's files or the runtime directory disappear while the daemon serves, and then return."""

import errno
import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import BUNDLED_COPY_FLAGS, Cluster, assert_correct_output
from tests.support.messages import numbers_in
from tests.support.tools import require_space_for_expert_copies

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RESTORE_TIMEOUT_S = 90.0


def _remove(directory: Path) -> None:
    """Remove a directory tree, retrying if a process writes to it at the same time."""
    while True:
        try:
            return shutil.rmtree(directory)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY:
                raise


def test_ranks_return_after_outages_of_the_model_and_the_runtime_directory(tmp_path: Path) -> None:
    require_space_for_expert_copies(tmp_path)  # the copies replace the missing checkpoint
    for version in ("v1", "v2"):
        shutil.copytree(BUNDLED_MODEL, tmp_path / version)
    weights = bytearray((BUNDLED_MODEL / "model.safetensors").read_bytes())

    weights[-(1 << 20) :] = bytes(1 << 20)
    (tmp_path / "v2" / "model.safetensors").write_bytes(weights)
    (tmp_path / "current").symlink_to("v1")
    run = tmp_path / "run"

    with Cluster(run, str(tmp_path / "current"), *BUNDLED_COPY_FLAGS, env={"ELASTIC_RESTORE": "auto"}) as cluster:

        def drill(rank: int, disturb: Callable[[], object]) -> None:
            def inject_fault() -> None:
                pid = cluster.pid(rank)
                disturb()
                os.kill(pid, signal.SIGKILL)

            assert_correct_output(cluster, during=inject_fault)

        def all_serve() -> None:
            cluster.wait_until_ok(RESTORE_TIMEOUT_S)
            cluster.verify_experts()
            assert_correct_output(cluster)

        def retarget_symlink() -> None:
            (tmp_path / "current").unlink()
            (tmp_path / "current").symlink_to("v2")

        drill(1, retarget_symlink)
        all_serve()

        drill(2, lambda: (tmp_path / "v1").rename(tmp_path / "away"))
        # After three failed attempts, the reason has their number next to the rank's.
        reason = cluster.wait_for(lambda: max(numbers_in(why := cluster.health()["reason"]), default=0) >= 3 and why)
        assert 2 in numbers_in(reason) and f"{tmp_path}/v1" in reason and os.strerror(errno.ENOENT) in reason
        (tmp_path / "away").rename(tmp_path / "v1")
        all_serve()
        assert not cluster.events("gpu_barred")

        pid = cluster.pid(3)
        _remove(run)
        cluster.wait_for(lambda: (run / "http.sock").exists(), 10)
        assert cluster.pid(3) == pid
        drill(3, lambda: [entry.unlink() for entry in run.iterdir() if not entry.is_dir()])
        all_serve()
        [lost] = cluster.events("runtime_dir_lost")
        assert lost["trouble"] is None
    assert not (run / "daemon.lock").exists()
