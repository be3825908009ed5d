"""Builds and locates the simulator's C libraries, and defines the simulator's errors.

The libraries live in the Python environment, in a directory named after a hash of their sources. A stale library is
therefore never loaded, and checkouts that share an environment do not overwrite each other's. If the
environment is read-only, they are built in the runtime directory instead.
"""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from watchdog.system.runtime_dir import can_create_dir
from watchdog.system.temp_files import remove_stale_temp_files, temp_path


class SimulatorError(Exception):
    """Base class of the simulator's errors."""

    exit_code = 2


class NotBuilt(SimulatorError):
    """The libraries have not been compiled from the current sources."""


class NoState(SimulatorError):
    """The runtime directory has no usable state file of this version."""


class UnknownGpu(SimulatorError):
    """No simulated GPU has this index or UUID."""


class BuildError(SimulatorError):
    """There is no C compiler, or the build failed."""


SOURCE_DIR = Path(__file__).parent / "native"

DRIVER_LIBRARY = "libnvidia-ml.so.1"
CONTROL_LIBRARY = "libelastic-simulator.so"

LIBRARY_SOURCES: Mapping[str, tuple[str, ...]] = {
    DRIVER_LIBRARY: ("driver.c", "device.c", "fields.c", "events.c", "state.c"),
    CONTROL_LIBRARY: ("control.c", "state.c"),
}
COMPILER_FLAGS = ("-std=gnu11", "-O2", "-fPIC", "-shared", "-fvisibility=hidden", "-pthread", "-Wall", "-Wextra")

COMPILERS = ("cc", "gcc", "clang")
COMPILE_TIMEOUT_S = 120.0


@cache
def build_dir() -> Path:
    """Return the build directory for the current sources, which may not exist yet."""
    digest = hashlib.sha256(repr((COMPILER_FLAGS, sorted(LIBRARY_SOURCES.items()))).encode())
    for source in sorted(SOURCE_DIR.glob("*.[ch]")):
        digest.update(f"\0{source.name}\0".encode() + source.read_bytes())
    return Path(sys.prefix, "lib", "elastic-watchdog", f"simulator-{digest.hexdigest()[:12]}")


def _candidate_dirs(runtime_dir: Path | None) -> list[Path]:
    return [build_dir()] if runtime_dir is None else [build_dir(), runtime_dir.absolute() / build_dir().name]


def _find_built(runtime_dir: Path | None) -> Path | None:
    candidates = _candidate_dirs(runtime_dir)
    return next((path for path in candidates if all(os.path.isfile(path / name) for name in LIBRARY_SOURCES)), None)


def library_dir(runtime_dir: Path | None = None) -> Path:
    """Return the directory of the simulated `libnvidia-ml.so.1`. Raises NotBuilt."""
    if (directory := _find_built(runtime_dir)) is None:
        raise NotBuilt(
            "the simulated NVIDIA driver is not built, or is out of date: "
            "run `make setup` (or `python -m watchdog.simulator.build`)"
        )
    return directory


def build_libraries(runtime_dir: Path | None = None) -> bool:
    """Compile the libraries if needed, and return whether it did. Safe to run concurrently. Raises BuildError."""
    if _find_built(runtime_dir) is not None:
        return False
    directory = next(filter(can_create_dir, _candidate_dirs(runtime_dir)), build_dir())
    try:
        directory.mkdir(parents=True, exist_ok=True)
        remove_stale_temp_files(directory / "build")
        with tempfile.TemporaryDirectory(prefix=f"{temp_path(directory / 'build').name}-", dir=directory) as scratch:
            compile_into(Path(scratch))
            for name in LIBRARY_SOURCES:
                (Path(scratch) / name).rename(directory / name)
    except OSError as error:
        raise BuildError(f"the simulated driver cannot be written to {directory}: {error.strerror}") from error
    return True


def compile_into(directory: Path, *flags: str) -> None:
    """Compile both libraries with additional compiler `flags`. Raises BuildError with the compiler's output."""
    compiler = find_compiler()
    for name, sources in LIBRARY_SOURCES.items():
        command = [*compiler, *COMPILER_FLAGS, *flags, f"-Wl,-soname,{name}", "-o", str(directory / name)]
        command += [str(SOURCE_DIR / source) for source in sources]
        try:
            result = subprocess.run(
                command, capture_output=True, text=True, errors="replace", timeout=COMPILE_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise BuildError(f"the C compiler {compiler[0]} failed on {name}: {error}") from error
        if result.returncode:
            raise BuildError(f"the C compiler {compiler[0]} failed on {name}:\n{result.stderr.strip()}")


def find_compiler() -> list[str]:
    """Return `$CC`, which may include options, or else the first of cc, gcc and clang. Raises BuildError."""
    for command in (shlex.split(os.environ.get("CC", "")), *([name] for name in COMPILERS)):
        if command and shutil.which(command[0]):
            return command
    raise BuildError(
        "no C compiler (cc, gcc or clang): install one (Debian and Ubuntu: apt-get install build-essential), "
        "or set CC=/path/to/compiler"
    )
