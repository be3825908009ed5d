"""Supervisor failover must not depend on storage that may hang: the state directory, or Python modules."""

import json
import os
import signal
from pathlib import Path

import httpx
import pytest

from elastic_daemon.node.runtime.state_files import BARRED_FILE_NAME, save_state
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

IMPORT_RECORDER = """
import os, sys

class ImportRecorder:
    def find_spec(self, name, *_):
        with open(os.path.join(os.path.dirname(__file__), f"imports-{os.getpid()}"), "a") as file:
            print(name, file=file)

sys.meta_path.insert(0, ImportRecorder())
"""


def fail_over(cluster: Cluster) -> int:
    os.kill(killed := cluster.supervisor_pid, signal.SIGKILL)
    cluster.wait_for_failover(killed)
    return cluster.supervisor_pid


def test_new_supervisor_imports_nothing_and_knows_the_barred_gpus(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(IMPORT_RECORDER)
    barred = tmp_path / "state" / BARRED_FILE_NAME
    save_state(barred, barred={"GPU-kept": "why", "GPU-released": "why"})
    options = ("--data-parallel-size", "2", "--state-dir", str(barred.parent))
    with Cluster(tmp_path / "run", *options, env={"PYTHONPATH": str(tmp_path)}, warm=False) as cluster:
        assert (tmp_path / f"imports-{cluster.process.pid}").exists()
        aside = barred.rename(tmp_path / "aside")
        os.mkfifo(barred)  # opening it blocks
        supervisor = fail_over(cluster)
        cluster.wait_for(lambda: cluster.health()["watchdog"]["state"] == "alive")
        epoch = cluster.health()["epoch"]
        cluster.kill(1)
        cluster.wait_for(lambda: cluster.health()["last_recovery"]["epoch"] > epoch)
        imports = tmp_path / f"imports-{supervisor}"
        assert not imports.exists(), imports.read_text()

        barred.unlink()
        barred.mkdir()  # makes the next write fail
        assert httpx.post(f"{cluster.url}/gpus/GPU-released/release", json={}, timeout=60).is_success
        cluster.wait_for(lambda: cluster.logged("barred_gpus_not_stored"))
        os.kill(supervisor, signal.SIGSTOP)  # or it would retry the write
        barred.rmdir()
        aside.rename(barred)
        fail_over(cluster)
        cluster.wait_for(lambda: json.loads(barred.read_text())["barred"] == {"GPU-kept": "why"})
