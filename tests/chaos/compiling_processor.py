"""A logits processor that runs a compiler during a step, as kernel libraries do."""

import os
import subprocess
from pathlib import Path

from vllm.v1.sample.logits_processor import LogitsProcessor


def run(script):
    if script.exists():
        subprocess.run([script.with_name("nvcc"), script], check=True)
        script.unlink()


class Compiling(LogitsProcessor):
    """Runs scripts from the directory $COMPILERS through its `nvcc`, once each.

    The script `start` runs during startup. A script named after this process's pid runs in the next step.
    """

    def __init__(self, *_):
        self._script = Path(os.environ["COMPILERS"], str(os.getpid()))
        run(self._script.with_name("start"))

    def is_argmax_invariant(self):
        return False

    def update_state(self, batch_update):
        pass

    def apply(self, logits):
        run(self._script)
        return logits
