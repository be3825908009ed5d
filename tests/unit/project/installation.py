"""Runs `make install` with a fake virtual environment."""

import subprocess
from pathlib import Path

from tests.support.documents import ROOT


def environment(venv: Path) -> Path:
    """Create a fake environment whose programs print their arguments."""
    python = venv / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o755)
    return venv


def make(target: str, prefix: Path, venv: Path, **more: str) -> subprocess.CompletedProcess[str]:
    variables = {"PREFIX": str(prefix), "SYSCONFDIR": str(prefix / "etc"), "VENV": str(venv), **more}
    return subprocess.run(
        ["make", "--no-print-directory", target, *(f"{name}={value}" for name, value in variables.items())],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
