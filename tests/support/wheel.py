"""Builds the project's wheel, and reads the README's commands that install it."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.documents import ROOT


def source_files() -> list[str]:
    """Return the files of the working tree that git does not ignore."""
    listed = subprocess.check_output(["git", "ls-files", "-z", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    return [name for name in listed.split("\0") if (ROOT / name).is_file()]


def build_wheel(directory: Path) -> Path:
    """Build from a copy that is then deleted, so that nothing can refer to the source."""
    source = directory / "source"
    for name in source_files():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name)
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "-w", str(directory), str(source)], check=True)
    shutil.rmtree(source)
    (wheel,) = directory.glob("*.whl")
    return wheel


def readme_block(text: str) -> list[str]:
    """Return the commands of the README's code block that contains `text`."""
    (block,) = [
        block for block in re.findall(r"```sh\n(.*?)```", (ROOT / "README.md").read_text(), re.S) if text in block
    ]
    return block.replace("\\\n", "").splitlines()
