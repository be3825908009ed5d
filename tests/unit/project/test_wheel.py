"""The wheel has the files that accompany the code, and errors lead to them."""

import subprocess
import tomllib
from pathlib import Path

import pytest

from elastic_daemon.errors import ConfigError
from tests.support.documents import ROOT
from tests.support.wheel import source_files
from tests.unit.project.installation import make

DATA_FILES = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["data-files"]
SHIPPED = {
    path.relative_to(ROOT): Path(directory, path.name)
    for directory, patterns in DATA_FILES.items()
    for pattern in patterns
    for path in ROOT.glob(pattern)
}


def test_wheel_has_these_directories_in_the_layout_of_the_checkout() -> None:
    wanted = {
        Path(name) for name in source_files() if name.startswith(("deploy/", "docs/", "requirements/", "systemd/"))
    }
    assert not wanted - SHIPPED.keys(), "add them to data-files in pyproject.toml"
    assert all(target == "share/elastic-daemon" / source for source, target in SHIPPED.items())


def test_image_is_built_from_all_of_them() -> None:
    sent = [line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
    assert not [path for path in SHIPPED if not any(map(path.is_relative_to, sent))]


def test_error_cites_a_page_by_its_path() -> None:
    error = ConfigError("see docs/hosts.md#start, not ./docs/hosts.md or docs/absent.md")
    assert str(error) == f"see {ROOT}/docs/hosts.md#start, not ./docs/hosts.md or docs/absent.md"
    assert str(ConfigError(str(error))) == str(error)


def test_services_refuse_an_environment_that_they_cannot_read(tmp_path: Path) -> None:
    (tmp_path / "prefix").mkdir()
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        make("install", tmp_path / "prefix", Path("/home/user/elastic"))
    assert "home directory" in refusal.value.stderr and not list((tmp_path / "prefix").iterdir())
