"""What CI installs is what tests use."""

import re

from tests.support.documents import ROOT
from tests.support.tools import PACKAGES

SCRIPT = (ROOT / "scripts" / "tools.sh").read_text()


def named(name: str) -> list[str]:
    found = re.search(rf"^{name}=\((.*)\)$", SCRIPT, re.MULTILINE)
    assert found is not None
    return found[1].split()


def test_programs_and_their_packages() -> None:
    assert dict(zip(named("PROGRAMS"), named("PACKAGES"), strict=True)) == PACKAGES
