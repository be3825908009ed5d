"""Installations and systems that differ from a development checkout."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.vllm_clients import assert_client_works

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

BIN_DIR = Path(sys.executable).parent
CLIENTS = ("chat", "complete", "bench")
DRILL = ("drill", "--ranks", "2", "--streams", "4", "--json")


def run(*command, cwd, env=None):
    result = subprocess.run(list(map(str, command)), cwd=cwd, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, (result.stdout + result.stderr)[-5000:]
    return result.stdout


def with_broken(directory, *packages):
    """Return an environment in which these packages are installed, but fail like builds for another torch."""
    for name in packages:
        (directory / "broken" / name).mkdir(parents=True)
        (directory / "broken" / name / "__init__.py").write_text("raise OSError('Could not load this library')")
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(directory / "broken"), os.environ.get("PYTHONPATH"))))}


@pytest.mark.parametrize("command", CLIENTS)
def test_vllm_client(cluster, tmp_path, command):
    assert_client_works(command, BIN_DIR, cluster.url, tmp_path)


def test_daemon_and_client_work_with_broken_media_packages(socket_dir):
    packages = ("torchaudio", "torchcodec", "torchvision")
    env = with_broken(socket_dir, *packages)
    with Cluster(socket_dir / "run", "--data-parallel-size", "1", env=env, warm=False) as daemon:
        (line,) = [line for line in daemon.log.splitlines() if "optional_packages_unusable" in line]
        assert sorted(json.loads(line)["errors"]) == list(packages)
        assert_client_works("complete", BIN_DIR, daemon.url, socket_dir, os.environ | env)


@pytest.mark.parametrize("package", ["torch", "transformers", "fastapi", "pydantic"])
def test_broken_required_package_is_named_in_one_line(socket_dir, package):
    status, log = Cluster(socket_dir / "run", env=with_broken(socket_dir, package), warm=False).wait_for_exit()
    (line,) = [line for line in log.splitlines() if line.startswith("elastic-daemon: ")]
    assert status == 3 and f" {package} " in line and "Traceback" not in log
    assert {path.name for path in (socket_dir / "run").rglob("*") if not path.is_dir()} <= {"exit.json"}


def test_drill_on_a_read_only_file_system(socket_dir):
    """The drill runs `serve` and the watchdog. Hiding the simulated driver makes the daemon build it, as after pip."""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("creating a mount namespace is not permitted")
    script = """
        volume=$1 simulator=$2; shift 2
        mount --bind "$volume" "$volume"
        mount -t tmpfs -o ro none "$simulator"
        for path in / /tmp /var/tmp "$HOME"; do
            mount -o remount,bind,ro "$(findmnt -no TARGET -T "$path" | tail -1)"
        done
        exec env -u TMPDIR -u TEMP -u TMP "$@"
    """
    prefix = ("unshare", "--mount", "sh", "-ec", script, "sh", socket_dir, Path(sys.prefix, "lib", "elastic-watchdog"))
    run(*prefix, BIN_DIR / "elastic-daemon", *DRILL, "--runtime-dir", socket_dir, cwd="/")
    assert not os.listdir(socket_dir)
