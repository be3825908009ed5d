"""The summary that decides whether CI passes, on reports that pytest itself has written."""

import os
import subprocess
import sys

import pytest

from tests.support.junit_summary import main
from tests.support.messages import numbers_in

pytestmark = pytest.mark.long

PASSES = "def test_passes(): pass"
FAILS = "def test_fails(): assert False"


def skips(reason):
    return f"import pytest\ndef test_skips(): pytest.skip({reason!r})"


def skips_module(reason):
    return f"import pytest\npytest.skip({reason!r}, allow_module_level=True)"


@pytest.mark.parametrize(
    ("modules", "counts", "status"),
    [
        pytest.param([PASSES, skips("no CUDA device"), skips_module("no CUDA device")], [1, 0, 2], 0, id="allowed"),
        pytest.param([PASSES, skips("no zsh")], [1, 0, 1], 1, id="unlisted-skip"),
        pytest.param([PASSES, skips_module("no zsh")], [1, 0, 1], 1, id="unlisted-module-skip"),
        pytest.param([PASSES, FAILS], [1, 1, 0], 1, id="failure"),
        pytest.param([skips("no CUDA device")], [0, 0, 1], 1, id="nothing-passed"),
    ],
)
def test_counts_and_strict_status(modules, counts, status, tmp_path, capsys):
    for number, source in enumerate(modules):
        (tmp_path / f"test_{number}.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "--junit-xml=fast/unit.xml"]
    environment = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)

    assert main(["--strict", str(tmp_path / "fast")]) == status
    assert capsys.readouterr().out.splitlines()[-1].split()[:5] == ["fast", "unit", *map(str, counts)]
    assert main([str(tmp_path / "fast")]) == 0


def test_slowest_files_and_waiting_tests_are_listed(tmp_path, capsys):
    (tmp_path / "long").mkdir()
    (tmp_path / "long" / "e2e.xml").write_text(
        """<testsuite time="20">
            <testcase classname="test_one" time="7"/>
            <testcase classname="test_two" time="4"/><testcase classname="test_two" time="5"/>
            <testcase classname="test_other"><skipped message="waits for turn 3"/></testcase>
            <testcase classname="test_other"><skipped message="waits for turn 3"/></testcase>
        </testsuite>"""
    )
    assert main(["--strict", "--slowest", "1", str(tmp_path / "long")]) == 0
    slowest, waiting, *_ = capsys.readouterr().out.splitlines()
    assert slowest.split() == ["9", "s", "long", "e2e", "test_two"]
    assert numbers_in(waiting) == [2, 3]


def test_suite_without_reports_fails(tmp_path):
    assert main(["--strict", str(tmp_path / "missing")]) == 1
