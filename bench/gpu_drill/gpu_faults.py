"""Runs foreign programs on a rank's GPU, to slow it down or to cause an Xid."""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from elastic_daemon.errors import ElasticError
from watchdog.simulator import Simulator

START_TIMEOUT_S, EXIT_TIMEOUT_S = 60.0, 20.0
PAGE_FAULT_XID = 31
XID_SCRIPT = Path(__file__).with_name("xid.py")


@contextlib.asynccontextmanager
async def run_on_gpu(
    gpu: str, script: Path, *args: str, ready_line: str, count: int = 1
) -> AsyncIterator[list[asyncio.subprocess.Process]]:
    """Run `count` processes of `script` on the GPU with this UUID, and kill them on exit.

    The context is entered once all have printed `ready_line`. Raise ElasticError or TimeoutError if one does not.
    """
    env, pipe = {**os.environ, "CUDA_VISIBLE_DEVICES": gpu}, asyncio.subprocess.PIPE
    command = (sys.executable, str(script), *args)
    processes: list[asyncio.subprocess.Process] = []
    try:
        for _ in range(count):
            processes.append(await asyncio.create_subprocess_exec(*command, env=env, stdin=pipe, stdout=pipe))
        for process in processes:
            assert process.stdout is not None
            async with asyncio.timeout(START_TIMEOUT_S):
                if await process.stdout.readline() != f"{ready_line}\n".encode():
                    raise ElasticError(f"{script.name} on {gpu} exited with status {await process.wait()}")
        yield processes
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in processes:
            await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)


@contextlib.asynccontextmanager
async def page_fault_trigger(gpu: str, simulator_dir: Path | None) -> AsyncIterator[Callable[[], None]]:
    """Yield a function that causes Xid 31 on the GPU with this UUID.

    `simulator_dir` is the runtime directory of a daemon with simulated GPUs, or None for a real GPU.
    """
    if simulator_dir is not None:
        with Simulator.open(simulator_dir) as simulator:
            yield lambda: simulator.xid(gpu, PAGE_FAULT_XID)
        return
    async with run_on_gpu(gpu, XID_SCRIPT, ready_line="ready") as [process]:
        assert process.stdin is not None
        stdin = process.stdin
        yield lambda: stdin.write(b"now\n")
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            if status := await process.wait():
                raise ElasticError(f"{XID_SCRIPT.name} caused no fault on {gpu} (exit status {status})")
