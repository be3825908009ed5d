"""A line of vLLM's log says whose it is."""

from __future__ import annotations

import subprocess
import sys

LOG = """
import logging
from elastic_daemon.process.startup import set_process_title

logging.basicConfig(format="(%(processName)s) %(message)s")
set_process_title("rank 2")
logging.error("a grammar was rejected")
"""


def test_lines_of_libraries_name_the_process() -> None:
    ended = subprocess.run([sys.executable, "-c", LOG], capture_output=True, text=True, timeout=60, check=True)
    assert ended.stderr == "(rank 2) a grammar was rejected\n"
