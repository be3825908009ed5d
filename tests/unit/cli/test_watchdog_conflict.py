"""PyPI has an unrelated package named `watchdog`, which can shadow the daemon's."""

import os
import subprocess
import sys

from elastic_daemon.errors import StartError
from tests.support.documents import ROOT

# An editable install has an import hook that finds our submodules even under a foreign parent package.
PROGRAM = """
import sys
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in finder.__module__]
from elastic_daemon.cli import main
main(["config"])
"""


def test_foreign_watchdog_package_is_reported_without_traceback(tmp_path):
    (tmp_path / "watchdog").mkdir()
    (tmp_path / "watchdog" / "__init__.py").touch()
    env = {**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    result = subprocess.run([sys.executable, "-P", "-c", PROGRAM], env=env, capture_output=True, text=True, check=False)
    assert result.returncode == StartError.exit_code
    (message,) = result.stderr.splitlines()
    assert "`watchdog`" in message
