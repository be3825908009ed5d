"""Names for temporary files that identify their writer, so that those of a killed process can be removed."""

import contextlib
import os
import re
import shutil
from pathlib import Path


def temp_path(path: Path) -> Path:
    """Return the path under which this process prepares `path`. Several nodes may share the directory."""
    return path.with_name(f"{_prefix(path)}{os.getpid()}")


def remove_stale_temp_files(path: Path) -> None:
    """Remove what dead processes of this node left at their `temp_path(path)`, with or without a `-SUFFIX`."""
    pattern = re.compile(rf"{re.escape(_prefix(path))}(\d{{1,7}})(-\w+)?", re.ASCII)
    with contextlib.suppress(OSError):
        for entry in path.parent.iterdir():
            if (match := pattern.fullmatch(entry.name)) and not _exists(int(match[1])):
                if entry.is_dir():
                    shutil.rmtree(entry)
                else:
                    entry.unlink()


def _prefix(path: Path) -> str:
    return f".{path.name}.{os.uname().nodename}."


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)  # /proc may hide other users' processes
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
