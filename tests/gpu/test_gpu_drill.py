"""Short runs of the GPU drill's parts. All ranks share one GPU."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.gpu import fp8
from bench.lib import nvml
from elastic_daemon.settings.schema import BUNDLED_MODEL

DRIVER = nvml.query_driver()

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(DRIVER is None or not DRIVER.gpus, reason="no CUDA device: the NVIDIA driver does not answer"),
]

SHARED_DAEMON_PARTS = ("kill", "hang", "rejoin", "scale", "nvml", "leak")


def drill(out: Path, *args: str) -> str:
    """Run one trial of the given parts and return the output. Verdicts are in the result files."""
    command = [sys.executable, "-m", "bench.gpu_drill", "--out", str(out), "--trials", "1", "--watch-minutes", "0.5"]
    process = subprocess.run([*command, *args], capture_output=True, text=True, timeout=580, check=False)
    return process.stdout + process.stderr


def read_report(out: Path, part: str, output: str) -> dict[str, Any]:
    path = out / f"{part}.json"
    assert path.exists(), output[-4000:]
    report: dict[str, Any] = json.loads(path.read_text())
    return report


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    out = tmp_path_factory.mktemp("drill")
    return out, drill(out, "--part", ",".join(SHARED_DAEMON_PARTS))


@pytest.mark.parametrize("part", SHARED_DAEMON_PARTS)
def test_parts_that_share_a_daemon(shared: tuple[Path, str], part: str) -> None:
    out, output = shared
    report = read_report(out, part, output)
    assert report["verdict"] == "passed", (report["problems"], output[-4000:])
    assert not report["trial"] and report["gpu"] and report["driver"]


@pytest.mark.parametrize("part", ["eplb", "checkpoint", "graphs"])
def test_parts_with_their_own_daemon(tmp_path: Path, part: str) -> None:
    output = drill(tmp_path, "--part", part)
    report = read_report(tmp_path, part, output)
    assert report["verdict"] == "passed", (report["problems"], output[-4000:])


def test_fp8(tmp_path: Path) -> None:
    fp8.write_fp8_checkpoint(BUNDLED_MODEL, tmp_path / "model")
    output = drill(tmp_path, "--part", "fp8", "--model", str(tmp_path / "model"), "--logprobs")
    report = read_report(tmp_path, "fp8", output)
    assert report["verdict"] == "passed", (report["problems"], output[-4000:])


def test_mixed_format_layers_transfer_between_peers(tmp_path: Path) -> None:
    fp8.write_fp8_checkpoint(BUNDLED_MODEL, tmp_path / "model", unquantized_layer=3)
    output = drill(tmp_path, "--part", "scale", "--model", str(tmp_path / "model"), "--logprobs", "--tokens", "24")
    report = read_report(tmp_path, "scale", output)
    assert report["verdict"] == "passed", (report["problems"], output[-4000:])
    assert report["figures"]["bytes of experts by source"]["peer"]
