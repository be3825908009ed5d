"""Make the daemon run a GPU-only vLLM version on CPU. `scripts/newer_vllm.sh` puts this on PYTHONPATH."""

import importlib.util
import inspect
import os
import sys
from dataclasses import replace
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType


def allow_gpu_version_on_cpu(versions: ModuleType) -> None:
    versions.VERSION_BY_DEVICE["cpu"] = versions.VERSION_BY_DEVICE["cuda"]


def drop_missing_preloads(preload: ModuleType) -> None:
    gone = ("vllm.v1.pool.flash_maxsim",)
    preload.PRELOAD_MODULES = tuple(name for name in preload.PRELOAD_MODULES if name not in gone)


def copy_by_blocks(offloading: ModuleType) -> None:
    """The CPU offloading worker takes block ids instead of addresses."""
    offloading.resolve_device_pointers = lambda blocks, _: blocks


def use_torch_top_p(sampling: ModuleType) -> None:
    """The installed build lacks the newer CPU kernel for top-k and top-p, and Triton's interpreter fails on the GPU
    one."""
    sampling.apply_top_k_top_p_cpu = sampling.apply_top_k_top_p_pytorch
    sampling.apply_top_k_top_p_triton = lambda logits, k, p, **_: sampling.apply_top_k_top_p_pytorch(logits, k, p)


def drop_state_arguments(kernels: ModuleType) -> None:
    """Newer code passes two more arguments, both None, to the kernel of Qwen's recurrent layers."""
    signature = inspect.signature(kernels.chunk_gated_delta_rule_cpu)

    def older(*arguments, **options):
        given = signature.bind(*arguments, **options)
        given.apply_defaults()
        assert all(more is None for more in given.args[12:]), "mid-prompt states are not supported"
        return kernels.torch.ops._C.chunk_gated_delta_rule_cpu(*given.args[:12])

    kernels.chunk_gated_delta_rule_cpu = older


def drop_state_checkpoints(mamba: ModuleType) -> None:
    """Mamba-2's CPU kernel cannot save a state inside a step. This is the patch `cpu.mamba_cache_spec` for 0.36."""
    mamba.MambaMixer2.get_cache_checkpoint_alignment = mamba.MambaBase.get_cache_checkpoint_alignment


def speed_up_interpreter(interpreter: ModuleType) -> None:
    """By default Triton's interpreter patches its language on every call and checks every sum for overflow."""
    patch, patched = interpreter._patch_lang, set()

    def once(kernel):
        if kernel.__module__ not in patched:
            patched.add(kernel.__module__)
            patch(kernel)
        return interpreter._LangPatchScope()

    interpreter._patch_lang = once
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)


def keep_finder_first(installed_code: ModuleType) -> None:
    """Keep this finder ahead of the one that pins the daemon's sources, which would otherwise bypass it."""
    keep = installed_code.pin_sources

    def keep_behind(*packages):
        keep(*packages)
        sys.meta_path.sort(key=lambda finder: not isinstance(finder, Finder))

    installed_code.pin_sources = keep_behind


def ignore_stragglers(straggler: ModuleType) -> None:
    """In Triton's interpreter, a rank with more requests takes many times as long as its peers."""
    straggler.StragglerDetector.observe = lambda *_, **__: {}


def treat_cpu_as_accelerator(devices: ModuleType) -> None:
    devices.is_accelerator = lambda _: True


PATCHED = {
    "elastic_daemon.node.processes.installed_code": keep_finder_first,
    "elastic_daemon.vllm_compat.versions": allow_gpu_version_on_cpu,
    "elastic_daemon.rank.preload": drop_missing_preloads,
    "triton.runtime.interpreter": speed_up_interpreter,
    "vllm.distributed.kv_transfer.kv_connector.v1.offloading.worker": copy_by_blocks,
    "vllm.model_executor.layers.mamba.mamba_mixer2": drop_state_checkpoints,
    "vllm.v1.sample.ops.topk_topp_sampler": use_torch_top_p,
    "vllm._cpu_ops": drop_state_arguments,
    "watchdog.heartbeat.straggler": ignore_stragglers,
}
REPLACED = {"elastic_daemon.rank.worker.runner_v1.cpu": Path(__file__).with_name("cpu_runner.py")}

if os.environ.get("SIMULATED_CUDA"):  # see tests/simulated_cuda/
    PATCHED["elastic_daemon.vllm_compat.devices"] = treat_cpu_as_accelerator
    REPLACED["elastic_daemon.rank.worker.cpu"] = Path(__file__).parents[1] / "simulated_cuda/stand_ins/worker.py"


class PatchingLoader(Loader):
    def __init__(self, loader: Loader, name: str) -> None:
        self._loader, self._name = loader, name

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        PATCHED[self._name](module)


class Finder(MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name in REPLACED:
            return importlib.util.spec_from_file_location(name, REPLACED[name])
        if name not in PATCHED or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        spec.loader = PatchingLoader(spec.loader, name)
        return spec


sys.meta_path.insert(0, Finder())
