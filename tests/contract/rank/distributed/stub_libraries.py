"""Compiles the C libraries that stand in for NCCL."""

import subprocess
from pathlib import Path


def compile_library(path: Path, *args: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    command = ["cc", "-shared", "-fPIC", f"-Wl,-soname,{path.name}", "-o", str(path), *args]
    subprocess.run(command, check=True, timeout=60)
    return path
