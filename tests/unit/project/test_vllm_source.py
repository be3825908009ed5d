"""The check of a vLLM source tree against the symbols that the daemon relies on.

Set VLLM_SOURCE to a directory that contains `vllm/` to check that version too.
"""

import importlib.util
import os
from pathlib import Path

import pytest

from scripts.vllm_symbols import changes, main, moved, version_of
from tests.contract.vllm_symbols import ReliedOn

SOURCES = {
    "__init__.py": "",
    "_version.py": "__version__ = version = '0.9.1+cpu'\n",
    "engine.py": """
from vllm.parts import Base, helper as renamed
from .parts import CONSTANT

class Engine(Base):
    declared: int
    def __init__(self, config, *, log=False):
        self.config, self.log = config, log
""",
    "parts.py": """
if True:
    CONSTANT = 1
class Base:
    def step(self, *tokens, **options):
        self.done = tokens
def helper(a, /, b): ...
""",
}


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "vllm").mkdir()
    for name, text in SOURCES.items():
        (tmp_path / "vllm" / name).write_text(text)
    return tmp_path


def installed() -> Path:
    """Return the directory that contains vLLM, without importing it."""
    spec = importlib.util.find_spec("vllm")
    assert spec is not None and spec.origin is not None
    return Path(spec.origin).parents[1]


@pytest.mark.parametrize(
    "listed",
    [
        ReliedOn("vllm.engine.Engine.__init__", "", ("self", "config", "log")),
        ReliedOn("vllm.engine.Engine.step", "of its base", ("self", "tokens", "options")),
        ReliedOn("vllm.engine.renamed", "of another module", ("a", "b")),
        ReliedOn("vllm.engine.CONSTANT", "of another module, where it depends on something"),
        ReliedOn("vllm.engine.Engine", "", attributes=("config", "declared", "done", "log", "step")),
        ReliedOn("vllm.engine.gone", "no more asked for", until="0.9.0"),
        ReliedOn("vllm.engine.to_come", "not yet asked for", since="0.10.0"),
        ReliedOn("torch.nowhere", "not of vLLM"),
    ],
    ids=lambda one: one.symbol,
)
def test_unchanged_symbols_pass(directory: Path, listed: ReliedOn) -> None:
    assert list(changes(directory, version_of(directory), [listed])) == []


@pytest.mark.parametrize(
    ("listed", "expected"),
    [
        (ReliedOn("vllm.engine.Engine.stop", "ends it", ()), "gone (ends it)"),
        (ReliedOn("vllm.nowhere.Engine", "", ()), "gone"),
        (ReliedOn("vllm.parts.helper", "", ("b", "a")), "takes (a, b), not (b, a)"),
        (ReliedOn("vllm.engine.Engine", "", attributes=("config", "state")), "has no state"),
        (ReliedOn("vllm.engine.to_come", "", since="0.9.1"), "gone"),
    ],
    ids=["a member", "a module", "parameters", "attributes", "by version"],
)
def test_changed_symbols_are_reported(directory: Path, listed: ReliedOn, expected: str) -> None:
    (line,) = changes(directory, version_of(directory), [listed])
    assert line.startswith(f"{listed.symbol}: {expected}")


def test_broken_imports_are_reported(directory: Path) -> None:
    package = directory / "daemon"
    (package / "rank" / "worker" / "runner_v1").mkdir(parents=True)
    (package / "here.py").write_text("""
import vllm.nowhere
from vllm import engine, nowhere
from vllm.engine import Engine, renamed, Lost
from torch import nothing
def later():
    from vllm.engine import of_one_version
""")
    (package / "rank" / "worker" / "runner_v1" / "old.py").write_text("from vllm.engine import Old")
    assert list(moved(directory, "0.9.1", package)) == [
        "vllm.nowhere: gone (daemon/here.py imports it)",
        "vllm.engine.Lost: gone (daemon/here.py imports it)",
    ]
    assert len(list(moved(directory, "0.32.0+cpu", package))) == 3, "modules for 0.32 are checked with 0.32"


@pytest.mark.long
def test_installed_version_has_every_symbol(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(installed())]) == 0, capsys.readouterr().out


@pytest.mark.skipif("VLLM_SOURCE" not in os.environ, reason="VLLM_SOURCE names no sources of another vLLM")
def test_other_version_has_every_symbol(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([os.environ["VLLM_SOURCE"]]) == 0, capsys.readouterr().out


def test_directory_without_vllm_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(tmp_path)]) == 2
    assert "no vLLM in" in capsys.readouterr().err
