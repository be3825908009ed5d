"""Where `scripts/newer_vllm.sh` says so, Python finds this first: the daemon takes that vLLM for a build for CPUs."""

from __future__ import annotations

import importlib.util
import inspect
import sys
from dataclasses import replace
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType


def take_all_versions(versions: ModuleType) -> None:
    versions.SUPPORTED_VERSIONS["cpu"] = versions.SUPPORTED_VERSIONS["cuda"]


def need_less(forkable: ModuleType) -> None:
    gone = ("vllm.v1.pool.flash_maxsim",)
    forkable.PRELOAD_MODULES = tuple(name for name in forkable.PRELOAD_MODULES if name not in gone)


def copy_by_blocks(offloading: ModuleType) -> None:
    """Our copies on CPU take numbers of blocks, and not their addresses."""
    offloading.resolve_device_pointers = lambda blocks, _: blocks


def mask_by_torch(sampling: ModuleType) -> None:
    """The installed build lacks the kernel for top-k and top-p that later code has on CPU, and Triton's interpreter
    fails on the one for GPUs."""
    sampling.apply_top_k_top_p_cpu = sampling.apply_top_k_top_p_pytorch
    sampling.apply_top_k_top_p_triton = lambda logits, k, p, **_: sampling.apply_top_k_top_p_pytorch(logits, k, p)


def leave_out_states(kernels: ModuleType) -> None:
    """Later code has two more arguments for the kernel of Qwen's recurrent layers, and gives nothing for them."""
    signature = inspect.signature(kernels.chunk_gated_delta_rule_cpu)

    def older(*arguments, **options):
        given = signature.bind(*arguments, **options)
        given.apply_defaults()
        assert all(more is None for more in given.args[12:]), "it is asked for states from within a prompt"
        return kernels.torch.ops._C.chunk_gated_delta_rule_cpu(*given.args[:12])

    kernels.chunk_gated_delta_rule_cpu = older


def hurry(interpreter: ModuleType) -> None:
    """Triton's interpreter would replace each function of its language for each call, and check each sum."""
    patch, patched = interpreter._patch_lang, set()

    def once(kernel):
        if kernel.__module__ not in patched:
            patched.add(kernel.__module__)
            patch(kernel)
        return interpreter._LangPatchScope()

    interpreter._patch_lang = once
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)


def stay_in_front(kept_sources: ModuleType) -> None:
    """A zygote that no nursery has forked would find the daemon's modules as they are, and never ask here."""
    keep = kept_sources.pin_sources

    def keep_behind(*packages):
        keep(*packages)
        sys.meta_path.sort(key=lambda finder: not isinstance(finder, Finder))

    kept_sources.pin_sources = keep_behind


CHANGED = {
    "elastic_daemon.process.installed_code": stay_in_front,
    "elastic_daemon.vllm_compat.versions": take_all_versions,
    "elastic_daemon.rank.preload": need_less,
    "triton.runtime.interpreter": hurry,
    "vllm.distributed.kv_transfer.kv_connector.v1.offloading.worker": copy_by_blocks,
    "vllm.v1.sample.ops.topk_topp_sampler": mask_by_torch,
    "vllm._cpu_ops": leave_out_states,
}
REPLACED = {"elastic_daemon.rank.worker.runner_v1.cpu": Path(__file__).with_name("cpu_runner.py")}


class Changing(Loader):
    def __init__(self, loader: Loader, name: str) -> None:
        self._loader, self._name = loader, name

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        CHANGED[self._name](module)


class Finder(MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name in REPLACED:
            return importlib.util.spec_from_file_location(name, REPLACED[name])
        if name not in CHANGED or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        spec.loader = Changing(spec.loader, name)
        return spec


sys.meta_path.insert(0, Finder())
