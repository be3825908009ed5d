"""A logits processor that starts a compiler in a step, as libraries of kernels do (`--logits-processors`)."""

import os
import subprocess
from pathlib import Path

from vllm.v1.sample.logits_processor import LogitsProcessor


def run(script):
    if script.exists():
        subprocess.run([script.with_name("nvcc"), script], check=True)
        script.unlink()


class Compiling(LogitsProcessor):
    """Runs `nvcc` of the folder that COMPILERS names, once for each script there: `start` while the rank starts, and
    one with the pid of this process in a step."""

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
