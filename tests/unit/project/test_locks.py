"""Each lock file satisfies its extra, or pip would refuse to install them together."""

import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.documents import ROOT


@pytest.mark.parametrize("extra", ["cuda", "cuda-next", "cuda-previous"])
def test_lock_satisfies_its_extra(extra: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = (ROOT / "requirements" / f"{extra}.txt").read_text().splitlines()
    pinned = dict(line.split("==") for line in lines if not line.startswith("#"))
    extras = project["optional-dependencies"]
    for wanted in map(Requirement, project["dependencies"] + extras[extra] + extras["kubernetes"]):
        assert pinned[canonicalize_name(wanted.name)] in wanted.specifier, wanted
