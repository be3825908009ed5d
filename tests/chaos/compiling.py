"""A logits processor that starts a compiler in a step, as libraries of kernels do (`--logits-processors`)."""

import os
import subprocess
from pathlib import Path

from vllm.v1.sample.logits_processor import LogitsProcessor


class Compiling(LogitsProcessor):
    """Runs `nvcc` of the folder that COMPILERS names, once, if there is a script with the pid of this process."""

    def __init__(self, *_):
        self._script = Path(os.environ["COMPILERS"], str(os.getpid()))

    def is_argmax_invariant(self):
        return False

    def update_state(self, batch_update):
        pass

    def apply(self, logits):
        if self._script.exists():
            subprocess.run([self._script.with_name("nvcc"), self._script], check=True)
            self._script.unlink()
        return logits
