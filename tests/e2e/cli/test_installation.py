"""Installations and systems that differ from a development checkout."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.vllm_clients import assert_client_works
from tests.support.documents import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

BIN_DIR = Path(sys.executable).parent
TORCH_CPU_INDEX = "https://download.pytorch.org/whl/cpu"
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


@pytest.mark.timeout(3600)
def test_pip_installs_a_working_daemon(socket_dir):
    """Download 1 GB, and install the last commit: from a git URL with its dependencies, and then from a wheel."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    options, bin_dir = {"cwd": socket_dir, "env": env}, socket_dir / "venv" / "bin"
    run(sys.executable, "-m", "venv", bin_dir.parent, **options)
    pip, source = bin_dir / "pip", f"git+file://{ROOT}"
    # As in scripts/setup.sh, PyTorch's index is used only if pip's configured indexes lack the CPU build.
    probe = [pip, "install", "--dry-run", "--no-deps", "torch==2.13.0+cpu"]
    has_torch = subprocess.run(probe, capture_output=True, check=False, **options).returncode == 0
    index = () if has_torch else ("--extra-index-url", os.environ.get("TORCH_INDEX_URL") or TORCH_CPU_INDEX)
    drill = (bin_dir / "elastic-daemon", *DRILL, "--runtime-dir", socket_dir / "none")
    try:
        run(pip, "install", f"elastic-ep-daemon[cpu] @ {source}", *index, **options)
        run(*drill, **options)

        run(pip, "wheel", "--no-deps", source, **options)
        run(pip, "uninstall", "--yes", "elastic-ep-daemon", **options)
        assert not list(bin_dir.parent.glob("lib/*/site-packages/elastic*")) and (bin_dir / "vllm").exists()
        (wheel,) = socket_dir.glob("*.whl")
        run(pip, "install", f"{wheel}[cpu]", *index, **options)
        run(*drill, **options)
        with Cluster(socket_dir / "run", "--data-parallel-size", "2") as daemon:
            for command in CLIENTS:
                assert_client_works(command, bin_dir, daemon.url, socket_dir, env)
    finally:
        run("rm", "-rf", bin_dir.parent, cwd=socket_dir)
