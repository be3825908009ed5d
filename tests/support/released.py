"""The source of the last release, for tests of upgrades."""

import os
import subprocess
import sys

import pytest

from tests.support.documents import ROOT

COMMIT, VERSION = "7de01e3c", "0.4.0"


def source_environment(directory):
    """Return environment variables under which Python imports the daemon from `directory`, not from this tree."""
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


def unpack_release(directory):
    """Write the released packages to `directory`, and build their simulated driver."""
    archive = subprocess.run(["git", "archive", COMMIT, "elastic_daemon", "watchdog"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("the git history of this checkout does not reach the last release")
    directory.mkdir(parents=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    build = [sys.executable, "-m", "watchdog.simulator.build"]
    subprocess.run(build, env=os.environ | source_environment(directory), check=True)
    return directory
