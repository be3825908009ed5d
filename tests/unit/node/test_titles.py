"""Library log lines name the process that wrote them."""

import subprocess
import sys

LOG = """
import logging
from elastic_daemon.node.processes.startup import set_process_title

logging.basicConfig(format="(%(processName)s) %(message)s")
set_process_title("rank 2")
logging.error("a grammar was rejected")
"""


def test_log_lines_name_the_process() -> None:
    result = subprocess.run([sys.executable, "-c", LOG], capture_output=True, text=True, timeout=60, check=True)
    assert result.stderr == "(rank 2) a grammar was rejected\n"
