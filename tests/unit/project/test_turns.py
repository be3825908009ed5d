"""The turns that tests of features take in CI leave out no test."""

import os
import subprocess
import sys

import pytest

from tests.support.documents import ROOT
from tests.support.junit_summary import read_report
from tests.support.turns import FEATURES, TURNS, WAITING, parse_turns, turn_of, turn_of_commit

FILES = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py"))


def select_files(value):
    return {name for name in FILES if turn_of(name) in (None, *parse_turns(value))}


def test_commits_choose_turns_that_together_run_every_file():
    selections = [select_files(str(turn_of_commit(f"{number:040x}"))) for number in range(len(TURNS))]
    assert set.union(*selections) == set(FILES) == select_files("all") == select_files("")
    assert set.intersection(*selections) == {name for name in FILES if not name.startswith(FEATURES)}


@pytest.mark.parametrize(
    "directory",
    [
        *(f"chaos/{name}" for name in ("ranks", "lifecycle", "multinode", "resources", "new")),
        *(f"e2e/{name}" for name in ("gpu_health", "multinode", "gateway", "systemd", "cli", "new")),
        "e2e",
        "simulated_cuda",
    ],
)
def test_files_of_the_mission_always_run_even_if_they_are_new(directory):
    assert turn_of(f"tests/{directory}/test_new.py") is None


@pytest.mark.parametrize("path", FEATURES)
def test_listed_paths_exist(path):
    assert (ROOT / path).exists()


@pytest.mark.parametrize("value", ["0", "5", "1,2", "All"])
def test_unknown_turn_is_refused(value):
    with pytest.raises(ValueError, match="TEST_TURN"):
        parse_turns(value)


@pytest.mark.long
@pytest.mark.parametrize("has_turn", [True, False])
def test_pytest_reports_the_tests_of_other_turns_as_skipped(has_turn, tmp_path):
    feature = "tests/e2e/api/test_auth.py"
    turn = next(turn for turn in TURNS if (turn == turn_of(feature)) == has_turn)
    report = tmp_path / "report.xml"
    command = [sys.executable, "-m", "pytest", "--setup-plan", f"--junit-xml={report}", f"--basetemp={tmp_path}/t"]
    environment = os.environ | {"TEST_TURN": str(turn), "PYTEST_ADDOPTS": ""}
    subprocess.run([*command, feature, "tests/e2e/test_mission.py"], cwd=ROOT, env=environment, check=True)
    result = read_report(report)
    assert result.passed
    assert set(result.skips) == (set() if has_turn else {f"{WAITING}{turn_of(feature)}"})
