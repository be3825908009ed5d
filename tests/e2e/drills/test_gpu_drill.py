"""Run the GPU drill on CPU ranks. This tests the script and proves nothing about GPUs."""

import json
from pathlib import Path
from typing import Any

import pytest

from bench.gpu import fp8
from bench.gpu_drill.results import FAILED, PASSED
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.support import fork_server
from tests.support.timing import SLACK_S
from tests.support.tools import require_space_for_expert_copies

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SMALL = ("--device", "cpu", "--ranks", "2", "--trials", "1", "--watch-minutes", "0.05", "--tokens", "40")


def run(*arguments: str) -> tuple[int, str]:
    return fork_server.run("bench.gpu_drill", *arguments, timeout_s=560)


def unmet(result: dict[str, Any]) -> list[str]:
    """Return the problems and missed thresholds. Time thresholds are set for GPUs, so they get some slack."""
    assert result["verdict"] in (PASSED, FAILED) and result["bars"], "the part ran to completion"

    def within(threshold: dict[str, Any]) -> bool:
        is_time = threshold["what"].endswith(", s") and threshold["value"] is not None
        return bool(threshold["met"] or (is_time and threshold["value"] <= threshold["limit"] + SLACK_S))

    return [*result["problems"], *(threshold["text"] for threshold in result["bars"] if not within(threshold))]


def test_trial_run_writes_results_and_skips_finished_parts(tmp_path: Path) -> None:
    mixed = ("--sampling", "mixed")
    _, output = run("--part", "kill,nvml,scale,ties", "--out", str(tmp_path), "--variant", "small", *mixed, *SMALL)
    results = [json.loads((tmp_path / f"{part}-small.json").read_text()) for part in ("kill", "nvml", "scale", "ties")]
    assert [unmet(one) for one in results] == [[]] * 4, output[-4000:]
    assert all(one["trial"] and not one["gpu"] for one in results)
    assert {one["setting"]["sampling"] for one in results} == {"mixed"}
    assert all("mixed" in one["cell"] for one in results)
    assert all(0 <= one["figures"]["steal time"] < 1 for one in results)
    assert len(list(tmp_path.glob("*.log"))) == 1, "parts with the same flags share one daemon"

    _, report = run("--report", str(tmp_path))
    _header, _rule, *rows = [line.split("|") for line in report.splitlines() if line.startswith("|")]
    assert ["CPU" in row[1] for row in rows] == [True] * 4, "each row is labelled as a trial"
    written = {path: path.stat().st_mtime_ns for path in tmp_path.iterdir()}
    status, _ = run("--part", "kill", "--out", str(tmp_path), "--variant", "small", *SMALL)
    assert status == 0 and {path: path.stat().st_mtime_ns for path in tmp_path.iterdir()} == written


def test_xid_moves_a_rank_to_a_spare_gpu(tmp_path: Path) -> None:
    _, output = run("--part", "xid", "--serve-args=--spare-gpus 1", "--out", str(tmp_path), *SMALL)
    found = json.loads((tmp_path / "xid.json").read_text())
    assert not unmet(found), output[-4000:]
    (trial,) = found["trials"]
    assert trial["rank"] == 1 and trial["gpu"] != trial["gpu_after"]


def test_experts_load_from_the_checkpoint_after_host_copies_are_deleted(tmp_path):
    require_space_for_expert_copies(tmp_path)
    _, output = run("--part", "sources", "--out", str(tmp_path), *SMALL, "--ranks", "3")
    found = json.loads((tmp_path / "sources.json").read_text())
    assert not unmet(found), output[-4000:]
    assert [trial["source"] for trial in found["trials"] if trial["bytes"]] == ["host", "checkpoint"]


def test_experts_move_to_peers_when_half_the_ranks_leave(tmp_path):
    _, output = run("--part", "peers", "--out", str(tmp_path), *SMALL, "--ranks", "4", "--tokens", "8")
    found = json.loads((tmp_path / "peers.json").read_text())
    assert not unmet(found), output[-4000:]
    assert found["figures"]["bytes of the largest move between peers"] > 0


def test_refused_configuration_is_recorded_with_its_reason(tmp_path: Path) -> None:
    fp8.write_fp8_checkpoint(BUNDLED_MODEL, tmp_path / "model")
    status, output = run("--part", "fp8", "--model", str(tmp_path / "model"), "--out", str(tmp_path), *SMALL)
    assert status == 0, output[-4000:]
    found = json.loads((tmp_path / "fp8.json").read_text())
    assert found["verdict"] == "refused"
    assert "fp8" in found["refused"]
