"""Versions of vLLM are compared with what the daemon relies on, by their sources alone.

With VLLM_SOURCE set to a folder that holds `vllm/`, that version is checked too.
"""

from __future__ import annotations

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
def folder(tmp_path: Path) -> Path:
    (tmp_path / "vllm").mkdir()
    for name, text in SOURCES.items():
        (tmp_path / "vllm" / name).write_text(text)
    return tmp_path


def installed() -> Path:
    """Where vLLM is. This does not import it."""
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
def test_what_is_there_is_found(folder: Path, listed: ReliedOn) -> None:
    assert list(changes(folder, version_of(folder), [listed])) == []


@pytest.mark.parametrize(
    ("listed", "said"),
    [
        (ReliedOn("vllm.engine.Engine.stop", "ends it", ()), "gone (ends it)"),
        (ReliedOn("vllm.nowhere.Engine", "", ()), "gone"),
        (ReliedOn("vllm.parts.helper", "", ("b", "a")), "takes (a, b), not (b, a)"),
        (ReliedOn("vllm.engine.Engine", "", attributes=("config", "state")), "has no state"),
        (ReliedOn("vllm.engine.to_come", "", since="0.9.1"), "gone"),
    ],
    ids=["a member", "a module", "parameters", "attributes", "by version"],
)
def test_what_has_changed_is_named(folder: Path, listed: ReliedOn, said: str) -> None:
    (line,) = changes(folder, version_of(folder), [listed])
    assert line.startswith(f"{listed.symbol}: {said}")


def test_imports_of_what_has_moved_are_named(folder: Path) -> None:
    package = folder / "daemon"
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
    assert list(moved(folder, "0.9.1", package)) == [
        "vllm.nowhere: gone (daemon/here.py imports it)",
        "vllm.engine.Lost: gone (daemon/here.py imports it)",
    ]
    assert len(list(moved(folder, "0.32.0+cpu", package))) == 3, "what is for that version alone is looked at, too"


@pytest.mark.slow
@pytest.mark.ci
def test_the_installed_version_has_all_that_is_relied_on(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(installed())]) == 0, capsys.readouterr().out


@pytest.mark.skipif("VLLM_SOURCE" not in os.environ, reason="VLLM_SOURCE names no sources of another vLLM")
def test_another_version_has_all_that_is_relied_on(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([os.environ["VLLM_SOURCE"]]) == 0, capsys.readouterr().out


def test_a_folder_without_vllm_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([str(tmp_path)]) == 2
    assert "no vLLM in" in capsys.readouterr().err
