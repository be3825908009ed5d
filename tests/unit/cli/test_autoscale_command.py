"""`autoscale`, and what `scale` and `status` say about it, against a real HTTP server and controller."""

import json
from pathlib import Path

import pytest

from elastic_daemon.cli.summaries import format_autoscale
from tests.support.messages import numbers_in
from tests.unit.api.fake_control_plane import AUTOSCALE_POLICY, FakeControlPlane
from tests.unit.cli.command_line import run, serving

pytestmark = pytest.mark.usefixtures("clean_environment")


def test_show_pause_and_resume(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    at = ("--runtime-dir", str(socket_dir))
    with serving(FakeControlPlane(AUTOSCALE_POLICY), socket_dir):
        for switch in ("off", "on"):
            assert run("autoscale", switch, *at) == 0
            line = capsys.readouterr().out
            assert ("(paused)" in line) is (switch == "off")
            assert run("status", *at) == 0
            assert line in capsys.readouterr().out
            assert run("autoscale", "--json", *at) == 0
            assert json.loads(capsys.readouterr().out)["enabled"] is (switch == "on")


def test_manual_scale_reports_the_pause(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    at = ("--runtime-dir", str(socket_dir))
    with serving(FakeControlPlane(AUTOSCALE_POLICY), socket_dir):
        assert run("scale", "7", *at) == 2
        assert "autoscale on" not in capsys.readouterr().err, "an invalid size pauses nothing"
        assert run("scale", "5", "--json", *at) == 0
        output = capsys.readouterr()
        assert json.loads(output.out)["state"] == "done" and "elastic-daemon autoscale on" in output.err


def test_mode_off(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    at = ("--runtime-dir", str(socket_dir))
    with serving(FakeControlPlane(), socket_dir):
        assert (run("scale", "3", *at), run("status", *at)) == (0, 0)
        assert "autoscal" not in "".join(capsys.readouterr())
        assert (run("autoscale", *at), run("autoscale", "on", *at)) == (1, 1)
        assert "--autoscale on" in capsys.readouterr().err


def test_exit_statuses_without_a_daemon(socket_dir: Path) -> None:
    at = ("--runtime-dir", str(socket_dir))
    assert (run("autoscale", "advise", *at), run("autoscale", *at)) == (2, 3)


def test_line_has_demand_size_and_saving() -> None:
    sizes = {"ranks": 4, "min_ranks": 3, "max_ranks": 8, "recommended_ranks": 5}
    state = {"mode": "on", "enabled": True, "demand_ranks": 4.26, "gpu_hours_saved": 12.5, "reason": "", **sizes}
    assert numbers_in(format_autoscale(state)) == [4.3, 4, 3, 8, 5, 12.5]
