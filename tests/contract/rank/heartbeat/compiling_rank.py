"""A process that compiles at startup and again in a step, without a GPU. Arguments: SCRATCH_DIR COMPILER.

It prints its page's phases and its progress reports as JSON, and dumps its stacks.
"""

import hashlib
import json
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

from elastic_daemon.rank.heartbeat import compilation
from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.writer import HeartbeatWriter


def by_torch():
    import torch

    doubled = torch.compile(lambda tensor: 2 * tensor, backend="eager", dynamic=False)
    return lambda size: doubled(torch.ones(size))


def by_triton():
    import triton
    from triton.backends.compiler import GPUTarget

    @triton.jit
    def kernel(size):
        pass

    hopper = SimpleNamespace(get_current_target=lambda: GPUTarget("cuda", 90, 32), get_current_device=lambda: 0)
    hopper.get_current_stream = lambda device: 0
    triton.runtime.driver.set_active(hopper)
    return lambda size: kernel.warmup(size, grid=(1,))


def by_cutlass():
    from cutlass import cute

    @cute.jit
    def kernel():
        pass

    return lambda size: cute.compile(kernel)


def by_flashinfer():
    from flashinfer.jit.core import JitSpec

    return lambda size: JitSpec.build_and_load(SimpleNamespace(try_load=lambda: "built before"))


def by_flashinfer_download():
    from flashinfer.jit import cubin_loader

    server = Path(cubin_loader.FLASHINFER_CUBINS_REPOSITORY)  # a directory that stands in for NVIDIA's server
    server.mkdir()

    def fetch(size):
        name, code = f"{size}.cubin", bytes(size)
        (server / name).write_bytes(code)
        for _ in range(2):  # the second call hits the cache
            assert cubin_loader.get_artifact(name, hashlib.sha256(code).hexdigest()) == code

    return fetch


def by_humming():
    import contextlib

    import torch
    from humming.jit.runtime import KernelRuntime

    torch.cuda.device = lambda index: contextlib.nullcontext()
    return lambda size: object.__new__(KernelRuntime).compile_many([(dict, {"size": size})] * 2, 0)


def main(scratch, compiler):
    events, run = [], globals()[f"by_{compiler}"]()

    class Page(HeartbeatWriter):
        def set_phase(self, phase):
            super().set_phase(phase)
            events.append(self.phase.name)

    compilation.PROGRESS_INTERVAL_S = 3600  # no periodic reports, however long a compiler takes
    page = Page(Path(scratch), 0, 1)
    monitor = CompileMonitor(page, lambda: events.append("progress"))
    for size, phase in enumerate((Phase.LOADING, Phase.DECODE), 1):
        monitor.install_hooks(serving=phase.serving)
        page.set_phase(phase)
        run(size)
    signal.raise_signal(signal.SIGUSR1)
    print(json.dumps(events))


if __name__ == "__main__":
    main(*sys.argv[1:])
