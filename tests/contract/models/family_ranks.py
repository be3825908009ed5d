"""Ranks of many model families, one after the other: `python -m ... DIRECTORY FAMILY...`.

For each family a line of JSON: what stock vLLM says, and what a rank says that was made for a group of two, has lost
half of its experts, has loaded them from the checkpoint once more, and serves alone. On CPU both are forks of this
process, so that vLLM is imported once; a GPU takes no forks of a process that has used it.
"""

from __future__ import annotations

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
    return bench.gpu.formats.generate.generate_stock(model, dtype_of(model))["said"]


def recovered(model: str) -> Any:
    return bench.gpu.formats.generate.generate_after_recovery(model, dtype_of(model))


class Fork:
    """`body(model)` in a fork of this process."""

    def __init__(self, body: Callable[[str], Any], model: str, log: Path) -> None:
        self._reader, writer = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            descriptor = os.open(log, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600)
            os.dup2(descriptor, 1)
            os.dup2(descriptor, 2)
            run_here(body, model, writer)
        os.close(writer)

    @property
    def runs(self) -> bool:
        """Without reaping it."""
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

    def answer(self) -> Any:
        """What it returned, or the error that ended it."""
        with os.fdopen(self._reader) as pipe:
            said = pipe.read()
        os.waitpid(self.pid, 0)
        return json.loads(said or '{"error": "ended without a word"}')


class Program(Fork):
    """`body(model)` in a process of its own, where forks will not do."""

    def __init__(self, body: Callable[[str], Any], model: str, log: Path) -> None:
        self._reader, writer = os.pipe()
        command = [sys.executable, "-m", __spec__.name, f"--{body.__name__}", model, str(writer)]
        with log.open("wb") as output:
            self.pid = subprocess.Popen(command, stdout=output, stderr=output, pass_fds=[writer]).pid
        os.close(writer)


def run_here(body: Callable[[str], Any], model: str, writer: int) -> None:
    faulthandler.dump_traceback_later(LIMIT_S, exit=True)
    try:
        answer = body(model)
    except BaseException as error:
        traceback.print_exc()
        answer = {"error": f"{type(error).__name__}: {error}"}
    with os.fdopen(writer, "w") as pipe:
        json.dump(answer, pipe)
    os._exit(0)


def prepare() -> None:
    """Do once what each fork would do, whatever its family is."""
    torch._dynamo.config.disable = True  # it takes seconds to compile a norm
    if DEVICE == "cpu":  # a module may use a GPU as it is imported, and forks could not any more
        for module in (WORKER_CLASSES[DEVICE].rpartition(".")[0], *PRELOAD_MODULES):
            import_module(module)
        platform = type(current_platform)
        platform.register_triton_kernel_overrides()
        platform.register_triton_kernel_overrides = classmethod(lambda _: None)
    parse_vllm_flags(["--model", "any"])  # it looks at all of vLLM's settings, and keeps what it found
    # vLLM looks at a model's class in a process of its own, which imports everything once more.
    registry._run_in_subprocess = lambda body: body()
    gc.collect()
    gc.freeze()  # or each fork would copy the heap when it collects


def main(directory: str, *families: str) -> None:
    prepare()
    start = Fork if DEVICE == "cpu" else Program
    for family in families:
        # In a fork, too: those of a process whose torch has computed would hang.
        start(checkpoint, str(Path(directory, family)), Path(directory, f"{family}-checkpoint.log")).answer()
        started = {
            body.__name__: start(body, str(Path(directory, family)), Path(directory, f"{family}-{body.__name__}.log"))
            for body in (stock, recovered)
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
