"""Maintain the virtual environment. scripts/setup.sh runs this with the environment's Python.

repair   make pip reinstall the packages that an interrupted run left incomplete
compile  byte-compile the installed packages and the project on all cores
verify   compare the installed versions with pinned requirement files
"""

import compileall
import csv
import re
import shutil
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

SITE = Path(sysconfig.get_paths()["purelib"])
ROOT = Path(__file__).resolve().parent.parent
PROJECT_PACKAGES = ("elastic_daemon", "watchdog")

# Neither the daemon nor the tests import these, and some are not valid on every Python version.
NOT_COMPILED = re.compile(
    r"/tests?/|/site-packages/(pip|mypyc?|numba|graphql)/"
    r"|/torch/testing/_internal/(?!__init__|logging_tensor|common_dtype|distributed/(__init__|fake_pg))"
    r"|/transformers/models/[^/]+/(modeling|modular|convert|image_processing|video_processing|feature_extraction)_"
)


def require_own_environment() -> None:
    """Exit unless this Python belongs to a virtual environment.

    Without pyvenv.cfg, an environment's python acts as the base interpreter, whose packages must not be modified.
    """
    if sys.prefix == sys.base_prefix or not SITE.resolve().is_relative_to(Path(sys.prefix).resolve()):
        raise SystemExit(f"{sys.executable} belongs to no virtual environment: nothing was changed")


def is_damaged(record: Path) -> bool:
    """Return True if a file in a RECORD is missing or truncated.

    A longer file is fine: some systems append certificates to installed bundles.
    """
    with record.open(newline="", encoding="utf-8") as lines:
        for row in csv.reader(lines):
            if len(row) != 3 or row[0].endswith(".pyc"):
                continue
            try:
                size = (SITE / row[0]).stat().st_size
            except OSError:
                return True
            if row[2] and size < int(row[2]):
                return True
    return False


def repair() -> None:
    # pip renames a package like this while it replaces it.
    for leftover in SITE.glob("~*"):
        print(f"removing {leftover.name}")
        if leftover.is_dir():
            shutil.rmtree(leftover)
        else:
            leftover.unlink()
    # Without its .dist-info a package counts as not installed, so pip reinstalls it.
    for info in sorted(SITE.glob("*.dist-info")):
        record = info / "RECORD"
        if not record.is_file() or is_damaged(record):
            print(f"{info.name} is incomplete; it will be installed again")
            shutil.rmtree(info)


def compile_packages() -> int:
    directories = (SITE, *(ROOT / name for name in PROJECT_PACKAGES if not (SITE / name).exists()))
    done = [
        compileall.compile_dir(directory, quiet=1, workers=0, rx=NOT_COMPILED, maxlevels=100)
        for directory in directories
    ]
    return 0 if all(done) else 1


def verify(requirement_files: list[str]) -> int:
    from packaging.requirements import Requirement

    failures = 0
    for name in requirement_files:
        for line in Path(name).read_text(encoding="utf-8").splitlines():
            if not (pin := line.partition("#")[0].strip()):
                continue
            wanted = Requirement(pin)
            if wanted.marker and not wanted.marker.evaluate():
                continue
            package, pinned = wanted.name, str(wanted.specifier).removeprefix("==")
            try:
                installed = metadata.version(package)
            except metadata.PackageNotFoundError:
                installed = "nothing"
            if installed != pinned:
                print(f"{package}: {pinned} is pinned, but {installed} is installed")
                failures += 1
    return 1 if failures else 0


def main() -> int:
    require_own_environment()
    command, *arguments = sys.argv[1:]
    if command == "repair":
        repair()
        return 0
    if command == "compile":
        return compile_packages()
    if command == "verify":
        return verify(arguments)
    raise SystemExit(f"unknown command: {command}")


if __name__ == "__main__":
    raise SystemExit(main())
