"""Scripts call the client commands often, so these import little."""

import re
import subprocess
import sys


def test_status_imports_no_optional_part_of_httpx():
    """The patch `process.lean_httpx`."""
    command = [sys.executable, "-X", "importtime", "-m", "elastic_daemon.cli", "status", "--url", "http://:0"]
    result = subprocess.run(command, capture_output=True, text=True)
    imported = set(re.findall(r"\| +(\w+)$", result.stderr, re.MULTILINE))
    assert result.returncode == 3 and {"httpx", "httpcore"} <= imported
    assert not imported & {"click", "h2", "pygments", "tenacity", "pydantic", "numpy"}
