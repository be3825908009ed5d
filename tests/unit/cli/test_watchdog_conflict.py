"""PyPI has an unrelated package named `watchdog`, which can shadow the daemon's."""

import os
import subprocess
import sys

from elastic_daemon.errors import StartError
from tests.support.documents import ROOT


def test_foreign_watchdog_package_is_reported_without_traceback(tmp_path):
    (tmp_path / "watchdog").mkdir()
    (tmp_path / "watchdog" / "__init__.py").touch()
    result = subprocess.run(
        [sys.executable, "-P", "-m", "elastic_daemon.cli", "config"],
        env={**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == StartError.exit_code
    (message,) = result.stderr.splitlines()
    assert "`watchdog`" in message
