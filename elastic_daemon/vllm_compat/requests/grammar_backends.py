"""vLLM's grammar backends, set up alike for the ranks and for the sandboxes that try a grammar first.

vLLM lets a backend read the vocabulary on its first request. With 130,000 tokens that holds the GIL for seconds, so all
ranks would wait, even during a recovery, and the watchdog would exclude this one. Backends are therefore built early.
"""

import contextlib
import os
import pkgutil
import signal
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any

import structlog
import torch
import xgrammar
from vllm.config import VllmConfig
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.v1.structured_output.backend_types import StructuredOutputBackend
from xgrammar.tvm_ffi_binding._ffi_api import GrammarMatcher

from elastic_daemon import patches
from elastic_daemon.vllm_compat.checkpoint.completeness import check_tokenizer_complete
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork

log = structlog.get_logger(__name__)

GRAMMAR_BACKENDS = {
    "xgrammar": "backend_xgrammar:XgrammarBackend",
    "guidance": "backend_guidance:GuidanceBackend",
    "outlines": "backend_outlines:OutlinesBackend",
    "lm-format-enforcer": "backend_lm_format_enforcer:LMFormatEnforcerBackend",
}
AUTO_BACKENDS = ("xgrammar", "guidance", "outlines")
"""The front end chooses one of these for each request, unless a flag selects a backend."""
FORK_UNSAFE_BACKEND = "outlines"
"""Forks cannot share its database, so it is only built for the vocabulary that it caches on the tokenizer."""
TOKENIZER_CHECK_TIMEOUT_S = 60  # a slower tokenizer is left to the ranks, whose startup has its own timeout
CPUS_PER_COMPILE_THREAD = 4

TRIAL_STALL_S, RANK_STALL_S = 0.3, 0.5
"""The CPU time for which a grammar may stop a rank's steps. A rank allows more, so that it serves what passed."""
TRIAL_STACK_BYTES, RANK_STACK_BYTES = 8 << 20, 16 << 20
"""The stack of a thread that compiles. The libraries recurse on a grammar's references."""

_preloaded_backends: dict[str, StructuredOutputBackend] | None = None


def get_grammar_backends(config: VllmConfig) -> dict[str, StructuredOutputBackend]:
    """Return the usable backends by name, building them unless the zygote already has."""
    return dict(_build_grammar_backends(config) if _preloaded_backends is None else _preloaded_backends)


def preload_grammar_backends(config: VllmConfig) -> None:
    """Load the tokenizer and backends once in the zygote, which saves each rank and front end seconds at startup.

    A tokenizer can run arbitrary code, and forks lose its threads, so this is skipped unless a trial fork succeeds.
    Raise StartError if the model has no tokenizer files.
    """
    global _preloaded_backends
    try:
        run_in_fork(partial(_check_tokenizer_fork_safe, config), "tries the tokenizer")
    except (RuntimeError, OSError) as error:
        log.debug("tokenizer_not_shared", reason=str(error))
    else:
        _preloaded_backends = dict(_build_grammar_backends(config))


def build_grammar_backend(config: VllmConfig, name: str) -> Any:
    backend_cls = pkgutil.resolve_name(f"vllm.v1.structured_output.{GRAMMAR_BACKENDS[name]}")
    tokenizer = cached_tokenizer_from_config(config.model_config)
    compiler_cls, threads = xgrammar.GrammarCompiler, max(len(os.sched_getaffinity(0)) // CPUS_PER_COMPILE_THREAD, 1)

    def make_compiler(tokenizer_info: Any, max_threads: int, **options: Any) -> Any:
        return compiler_cls(tokenizer_info, max_threads=min(max_threads, threads), **options)

    with patches.applied("grammar.compile_threads", xgrammar, GrammarCompiler=make_compiler):
        return backend_cls(config, tokenizer=tokenizer, vocab_size=config.model_config.get_vocab_size())


@contextlib.contextmanager
def thread_stack_size(size: int) -> Iterator[None]:
    """Give the threads that start in this block a stack of `size` bytes."""
    previous = threading.stack_size(size)
    try:
        yield
    finally:
        threading.stack_size(previous)


def _check_tokenizer_fork_safe(config: VllmConfig) -> None:
    signal.alarm(TOKENIZER_CHECK_TIMEOUT_S)
    check_tokenizer_complete(cached_tokenizer_from_config(config.model_config))
    if len(os.listdir("/proc/self/task")) > 1 or torch.cuda.is_initialized():
        raise RuntimeError("loading the tokenizer starts threads or initializes CUDA")


def _build_grammar_backends(config: VllmConfig) -> Iterator[tuple[str, StructuredOutputBackend]]:
    if cached_tokenizer_from_config(config.model_config) is None:
        return
    # The trial limits CPU time. This limit on wall time would fail an accepted regex on a busy rank, and stops nothing.
    os.environ.setdefault("VLLM_REGEX_COMPILATION_TIMEOUT_S", "0")
    patches.apply("grammar.matcher_gil", GrammarMatcher, __init_handle_by_constructor__=_construct_without_gil)
    for name in AUTO_BACKENDS:
        if config.structured_outputs_config.backend not in ("auto", name):
            continue
        try:
            backend = build_grammar_backend(config, name)
        except Exception as error:  # an unsupported tokenizer can raise anything; requests for this backend then fail
            log.debug("grammar_library_not_ready", library=name, reason=str(error))
            continue
        if name != FORK_UNSAFE_BACKEND:
            yield name, backend


def _construct_without_gil(matcher: Any, constructor: Any, *args: Any) -> None:
    """TVM's bindings release the GIL when they call a function, but not when they call it as a constructor."""
    matcher.__move_handle_from__(constructor(*args))
