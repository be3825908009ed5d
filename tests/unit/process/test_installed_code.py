"""Processes that start after an upgrade of the files get the code of those that were there before it."""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.documents import ROOT

pytestmark = pytest.mark.long


OLD = "def kernel():\n    return 'old'\n"


def said(site: Path, program: str) -> str:
    """By a program that finds the modules in `site` before those that are installed."""
    environment = {**os.environ, "PYTHONPATH": f"{site}:{ROOT}", "PYTHONDONTWRITEBYTECODE": ""}
    command = [sys.executable, "-c", textwrap.dedent(program)]
    return subprocess.check_output(command, cwd=site, env=environment, text=True, timeout=60)


def copy(site: Path, package: str) -> None:
    shutil.copytree(ROOT / package, site / package, ignore=shutil.ignore_patterns("models"))


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "product" / "inner").mkdir(parents=True)
    for name in ("__init__.py", "inner/__init__.py"):
        (tmp_path / "product" / name).touch()
    (tmp_path / "product" / "inner" / "late.py").write_text(OLD)
    (tmp_path / "product" / "eager.py").write_text("raise SystemExit('it has touched a GPU')")
    (tmp_path / "product" / "._eager.py").write_bytes(b"\xff\0")
    (tmp_path / "product" / ".#eager.py").symlink_to("nowhere")
    return tmp_path


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize(
    "upgrade",
    [
        "open('product/inner/late.py', 'w').write('kernel = None'); compileall.compile_dir('product/inner', quiet=2)",
        "shutil.rmtree('product')",
    ],
    ids=["changed", "removed"],
)
def test_code_and_its_text_are_those_of_the_start(site: Path, upgrade: str, compiled: bool) -> None:
    if compiled:
        compileall.compile_dir(site / "product" / "inner", quiet=2)
    program = f"""
        import compileall, inspect, shutil
        from elastic_daemon.process.installed_code import pin_sources
        pin_sources("product")
        {upgrade}
        from product.inner.late import kernel
        print(kernel(), inspect.getsource(kernel), end="")
    """
    assert said(site, program) == f"old {OLD}"
    assert (site / "product").exists() == ("rmtree" not in upgrade), "no bytecode brings folders back"


def test_a_module_of_the_next_version_is_not_there(site: Path) -> None:
    program = """
        from elastic_daemon.process.installed_code import pin_sources
        pin_sources("product")
        open("product/new.py", "w").close()
        try:
            import product.new
        except ModuleNotFoundError as error:
            print(error)
    """
    assert said(site, program) == "No module named 'product.new'\n"


def test_a_fork_of_the_zygote_has_the_code_of_its_start(tmp_path: Path) -> None:
    for package in ("elastic_daemon", "watchdog"):
        copy(tmp_path, package)
        (tmp_path / package / "late.py").write_text(OLD)
    program = """
        import os, socket, sys
        from elastic_daemon import zygote

        def upgrade_and_fork(_):
            open("elastic_daemon/late.py", "w").write("def kernel(): return 'new'")
            os.remove("watchdog/late.py")
            if os.fork():
                return os.wait()
            import elastic_daemon.late, watchdog.late
            print(elastic_daemon.late.kernel(), watchdog.late.kernel())

        zygote.import_engine, zygote.Zygote.run = lambda: None, upgrade_and_fork
        sys.argv[1:] = socket.socketpair()[0].detach(), os.getppid()
        zygote.main()
    """
    assert said(tmp_path, program) == "old old\n"


def test_a_later_child_of_the_watchdog_has_the_code_of_the_first(tmp_path: Path) -> None:
    copy(tmp_path, "watchdog")
    (tmp_path / "watchdog" / "nvml" / "child_main.py").write_text("""print('{"t": "old"}')""")
    program = """
        import asyncio, os
        from watchdog.nvml.child_handle import ChildHandle

        async def run_child():
            ended = asyncio.Event()
            child = ChildHandle(
                "poll", (), os.environ, 0.0, lambda _, message: print(message["t"]), lambda _: ended.set()
            )
            await ended.wait()
            child.close()

        asyncio.run(run_child())
        open("watchdog/nvml/child_main.py", "w").write('''print('{"t": "newer"}')''')
        asyncio.run(run_child())
    """
    assert said(tmp_path, program) == "old\nold\n"


def test_the_digest_is_of_the_code_that_was_kept(tmp_path):
    (tmp_path / "kept" / "rank").mkdir(parents=True)
    for name in ("__init__", "other", "rank/__init__", "rank/core"):
        (tmp_path / "kept" / f"{name}.py").write_text(OLD)
    program = """
        from pathlib import Path
        from elastic_daemon.process.installed_code import source_digest, pin_sources
        pin_sources("kept")
        Path("kept/{}.py").write_text("new = 1")
        print(source_digest("kept.rank"))
    """
    first, second, third = (said(tmp_path, program.format(name)) for name in ("other", "rank/core", "other"))
    assert first == second != third
