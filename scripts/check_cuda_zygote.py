"""Start the zygote with vLLM's CUDA build, and do in a fork what a rank does before it first uses its GPU.

    make test-cuda-build STAGES=zygote

The environment and the fake driver are those of `configure_published.py`. The zygote configures the bundled model, and
must leave CUDA usable for its forks. A fork then imports every module, resolves every target in the patch catalog,
and installs the patches of a GPU worker. Exits with status 1 if any of this fails.
"""

import functools
import importlib
import os
import pkgutil
import re
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

import configure_published

PACKAGES = ("elastic_daemon", "watchdog", "tests.gpu", "bench.gpu", "bench.gpu_drill")
SKIPPED_MODULES = re.compile(r"\.(__main__|cluster\.ray|runner_v1|worker\.cpu)\b")
"""Programs, the extra `ray`, and the code that only vLLM 0.32 runs."""

Check = tuple[str, Callable[[], object]]


def start_zygote() -> None:
    from elastic_daemon.head.supervisor.start_policy import make_configure_request
    from elastic_daemon.node.processes.launcher import child_environment
    from elastic_daemon.node.zygote import process as zygote
    from elastic_daemon.settings.schema import Settings
    from elastic_daemon.telemetry.logs import configure_logging

    os.environ.update(child_environment())
    configure_logging()
    zygote.import_engine()
    request = make_configure_request(Settings(device="cuda", data_parallel_size=4))
    zygote.Zygote(socket.socketpair()[0])._handle_request(request)


def imports() -> Iterator[Check]:
    for package in PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not SKIPPED_MODULES.search(module.name):
                yield module.name, functools.partial(importlib.import_module, module.name)


def patch_targets() -> Iterator[Check]:
    from elastic_daemon import patches

    def resolve(target: str) -> object:
        module, _, path = target.partition(":")
        # Of an instance attribute, only the class can be checked.
        return functools.reduce(getattr, path.partition("()")[0].split("."), importlib.import_module(module))

    for patch in patches.CATALOG.values():
        if patch.device in (None, "cuda") and patches.is_needed(patch.id):
            for target in patch.targets:
                if ".so." not in target:  # functions of the driver, which is a fake here
                    yield f"{patch.id}: {target}", functools.partial(resolve, target)


def worker_patches() -> Iterator[Check]:
    from elastic_daemon.patches import batch_invariance, exact_sums, gil, moe, quantization
    from elastic_daemon.rank.cuda_graphs import capture, manager
    from elastic_daemon.rank.distributed import nccl_bindings, nccl_gpus
    from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
    from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage

    def enter(make_context: Callable[[], AbstractContextManager[object]]) -> None:
        with make_context():
            pass

    def hook_compilers() -> None:
        monitor = CompileMonitor(NullHeartbeatPage(), lambda: None)
        monitor.install_hooks(serving=False)
        assert not monitor._unhooked, monitor._unhooked

    os.environ["VLLM_BATCH_INVARIANT"] = "1"  # some patches do nothing without it
    yield "gil", lambda: gil.install({})
    yield "compiler hooks", hook_compilers
    for install in (
        manager.install_cudagraph_manager,
        moe.install,
        quantization.install,
        exact_sums.install,
        batch_invariance.encode_items_separately,
    ):
        yield f"{install.__module__}.{install.__name__}", install
    yield "NCCL's channels", lambda: enter(batch_invariance.nccl_channels_unpinned)
    yield "NCCL's group calls", lambda: enter(nccl_bindings.NcclGroupCalls().batch)
    yield "NVML's indices", lambda: enter(nccl_gpus.stable_nvml_indices)
    yield "piecewise capture", lambda: enter(capture.piecewise_capture)


def check_rank() -> int:
    from elastic_daemon.node.zygote.imports import require_cuda_uninitialized

    require_cuda_uninitialized()
    configure_published.fake_gpu_properties()
    status = 0
    for group in (imports, patch_targets, worker_patches):
        passed = 0
        for name, check in group():
            try:
                check()
                passed += 1
            except Exception:
                print(f"FAILED {name}\n{traceback.format_exc(limit=-3)}")
                status = 1
        print(f"{group.__name__.replace('_', ' ')}: {passed} passed")
    return status


if __name__ == "__main__":
    if configure_published.CHILD not in os.environ:
        sys.exit(configure_published.main())
    start_zygote()
    sys.exit(not configure_published.in_fork(check_rank))
