"""Each release has its own version, and upgrade steps that a reader can find."""

import re
import tomllib

import pytest
from packaging.version import Version

from elastic_daemon import __version__
from tests.support import released
from tests.support.documents import ROOT
from tests.unit.project.changelog import releases, upgrade_steps


def test_newest_section_is_this_version_and_follows_the_last_release():
    assert list(releases())[:2] == [__version__, released.VERSION]
    assert Version(__version__) > Version(released.VERSION)
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == __version__


def test_each_earlier_release_names_its_commit():
    _, *sections = releases().values()
    commits = [re.findall(r"\A\s*Commit `([0-9a-f]{8,})`", section) for section in sections]
    assert all(commits) and commits[0] == [released.COMMIT]


@pytest.mark.parametrize("version", releases())
def test_upgrade_steps_begin_with_a_few_for_everyone(version):
    feature, steps = next(iter(upgrade_steps(releases()[version]).items()))
    assert feature == "Everyone" and steps.count("\n- ") <= 5
