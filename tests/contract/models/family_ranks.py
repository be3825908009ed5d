"""Compare a recovered rank with stock vLLM for each model family: `python -m ... DIRECTORY FAMILY...`.

Prints one JSON line per family, with the output of stock vLLM and of a rank that was built for a group of two, lost
half of its experts, reloaded them from the checkpoint and serves alone. On CPU both run in forks, so that vLLM is
imported once. CUDA does not work in a fork.
"""

import faulthandler
import gc
import json
import os
import subprocess
import sys
import traceback
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from vllm.model_executor.models import registry
from vllm.platforms import current_platform

import bench.gpu.formats.generate
from bench.gpu.formats.generate import DEVICE
from elastic_daemon.rank.preload import PRELOAD_MODULES
from elastic_daemon.vllm_compat.config.build import WORKER_CLASSES, parse_vllm_flags
from tests.contract.models.families import FAMILIES, write

LIMIT_S = 120 if DEVICE == "cpu" else 300


def dtype_of(model: str) -> str:
    return FAMILIES[Path(model).name].dtype if DEVICE == "cpu" else "bfloat16"


def checkpoint(model: str) -> None:
    write(Path(model).name, Path(model))


def stock(model: str) -> Any:
    return bench.gpu.formats.generate.generate_stock(model, dtype_of(model))


def recovered(model: str) -> Any:
    return bench.gpu.formats.generate.generate_after_recovery(model, dtype_of(model))


class Fork:
    """Runs `fn(model)` in a fork."""

    def __init__(self, fn: Callable[[str], Any], model: str, log: Path) -> None:
        self._reader, writer = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            descriptor = os.open(log, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600)
            os.dup2(descriptor, 1)
            os.dup2(descriptor, 2)
            run_here(fn, model, writer)
        os.close(writer)

    @property
    def runs(self) -> bool:
        """True while the fork runs. This does not reap it."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

    def answer(self) -> Any:
        """Return the result, or the error that the fork raised."""
        with os.fdopen(self._reader) as pipe:
            reply = pipe.read()
        os.waitpid(self.pid, 0)
        return json.loads(reply or '{"error": "exited without a result"}')


class Program(Fork):
    """Runs `fn(model)` in a new interpreter, for GPUs."""

    def __init__(self, fn: Callable[[str], Any], model: str, log: Path) -> None:
        self._reader, writer = os.pipe()
        command = [sys.executable, "-m", __spec__.name, f"--{fn.__name__}", model, str(writer)]
        with log.open("wb") as output:
            self.pid = subprocess.Popen(command, stdout=output, stderr=output, pass_fds=[writer]).pid
        os.close(writer)


def run_here(fn: Callable[[str], Any], model: str, writer: int) -> None:
    faulthandler.dump_traceback_later(LIMIT_S, exit=True)
    try:
        answer = fn(model)
    except BaseException as error:
        traceback.print_exc()
        answer = {"error": f"{type(error).__name__}: {error}"}
    with os.fdopen(writer, "w") as pipe:
        json.dump(answer, pipe)
    os._exit(0)


def prepare() -> None:
    """Do the setup that all forks share."""
    torch._dynamo.config.disable = True  # Compiling a norm takes seconds.
    if DEVICE == "cpu":  # On GPUs an import may initialize CUDA.
        for module in (WORKER_CLASSES[DEVICE].rpartition(".")[0], *PRELOAD_MODULES):
            import_module(module)
        platform = type(current_platform)
        platform.register_triton_kernel_overrides()
        platform.register_triton_kernel_overrides = classmethod(lambda _: None)
    parse_vllm_flags(["--model", "any"])  # Fills vLLM's cache of argument definitions.
    # vLLM would inspect each model class in a new interpreter.
    registry._run_in_subprocess = lambda fn: fn()
    gc.collect()
    gc.freeze()  # Otherwise each fork's garbage collection copies the heap.


def main(directory: str, *families: str) -> None:
    prepare()
    start = Fork if DEVICE == "cpu" else Program
    for family in families:
        # This also runs in a fork, because forking after torch has started its threads would hang.
        start(checkpoint, str(Path(directory, family)), Path(directory, f"{family}-checkpoint.log")).answer()
        started = {
            fn.__name__: start(fn, str(Path(directory, family)), Path(directory, f"{family}-{fn.__name__}.log"))
            for fn in (stock, recovered)
        }
        print(json.dumps({"family": family, **{name: fork.answer() for name, fork in started.items()}}), flush=True)


if __name__ == "__main__":
    if sys.argv[1].startswith("--"):
        prepare()
        run_here(
            {"--stock": stock, "--recovered": recovered, "--checkpoint": checkpoint}[sys.argv[1]],
            sys.argv[2],
            int(sys.argv[3]),
        )
    main(*sys.argv[1:])
