"""Processes that start after an upgrade on disk run the same code as the existing ones."""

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


def run_program(site: Path, program: str) -> str:
    """Return the output of a program whose modules in `site` shadow the installed ones."""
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
    (tmp_path / "product" / "eager.py").write_text("raise SystemExit('must not be imported')")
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
def test_code_and_source_text_are_pinned(site: Path, upgrade: str, compiled: bool) -> None:
    if compiled:
        compileall.compile_dir(site / "product" / "inner", quiet=2)
    program = f"""
        import compileall, inspect, shutil
        from elastic_daemon.node.processes.installed_code import pin_sources
        pin_sources("product")
        {upgrade}
        from product.inner.late import kernel
        print(kernel(), inspect.getsource(kernel), end="")
    """
    assert run_program(site, program) == f"old {OLD}"
    assert (site / "product").exists() == ("rmtree" not in upgrade), "writing bytecode must not recreate directories"


def test_new_module_is_not_importable(site: Path) -> None:
    program = """
        from elastic_daemon.node.processes.installed_code import pin_sources
        pin_sources("product")
        open("product/new.py", "w").close()
        try:
            import product.new
        except ModuleNotFoundError as error:
            print(error)
    """
    assert run_program(site, program) == "No module named 'product.new'\n"


def test_zygote_fork_runs_pinned_code(tmp_path: Path) -> None:
    for package in ("elastic_daemon", "watchdog"):
        copy(tmp_path, package)
        (tmp_path / package / "late.py").write_text(OLD)
    program = """
        import os, socket, sys
        from elastic_daemon.node.zygote import process as zygote

        def upgrade_and_fork(_):
            open("elastic_daemon/late.py", "w").write("def kernel(): return 'new'")
            os.remove("watchdog/late.py")
            if os.fork():
                return os.wait()
            import elastic_daemon.late, watchdog.late
            print(elastic_daemon.late.kernel(), watchdog.late.kernel())

        zygote.import_engine, zygote.Zygote.run = lambda gpuless: None, upgrade_and_fork
        sys.argv[1:] = socket.socketpair()[0].detach(), os.getppid()
        zygote.main()
    """
    assert run_program(tmp_path, program) == "old old\n"


def test_later_watchdog_child_runs_original_code(tmp_path: Path) -> None:
    copy(tmp_path, "watchdog")
    (tmp_path / "watchdog" / "nvml" / "child_main.py").write_text("""print('{"t": "old"}')""")
    program = """
        import asyncio, os
        from watchdog.nvml.child_handle import ChildHandle

        async def run_child():
            exited = asyncio.Event()
            child = ChildHandle(
                "poll", (), os.environ, 0.0, lambda _, message: print(message["t"]), lambda _: exited.set()
            )
            await exited.wait()
            child.close()

        asyncio.run(run_child())
        open("watchdog/nvml/child_main.py", "w").write('''print('{"t": "newer"}')''')
        asyncio.run(run_child())
    """
    assert run_program(tmp_path, program) == "old\nold\n"


def test_pinned_sources_are_read_from_memory(tmp_path):
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept" / "__init__.py").write_text(OLD)
    program = """
        from pathlib import Path
        from elastic_daemon.node.processes.installed_code import read_sources, pin_sources
        pin_sources("kept")
        Path("kept/__init__.py").write_text("new = 1")
        print(read_sources()["kept"].decode(), end="")
    """
    assert run_program(tmp_path, program) == OLD
