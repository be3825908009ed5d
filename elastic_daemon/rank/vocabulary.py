"""The tokenizer, and what grammar libraries make of its vocabulary: there before any request needs them.

vLLM lets a library read the vocabulary when the first request for it comes. With 130,000 tokens that takes seconds, in
which the library holds the GIL: all ranks would wait, also in a recovery, and the watchdog would exclude this one.
"""

from __future__ import annotations

import os
import pkgutil
import signal
from collections.abc import Iterator
from functools import partial

import structlog
import torch
from vllm.config import VllmConfig
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.v1.structured_output.backend_types import StructuredOutputBackend

from elastic_daemon.vllm_compat.forks import in_fork

log = structlog.get_logger(__name__)

LIBRARIES = {
    "xgrammar": "backend_xgrammar:XgrammarBackend",
    "guidance": "backend_guidance:GuidanceBackend",
    "outlines": "backend_outlines:OutlinesBackend",
}
"""Where vLLM has each. The front end chooses among them for each request, unless a flag names one."""
OPENS_FILES = "outlines"
"""It may have a database, which forks cannot share. What it has read stays with the tokenizer."""
TRIAL_S = 60
"""A tokenizer that takes longer to load is left to the ranks, whose starts have a deadline."""

_inherited: dict[str, StructuredOutputBackend] | None = None


def grammar_libraries(config: VllmConfig) -> dict[str, StructuredOutputBackend]:
    """By name, those that are ready for a rank's requests."""
    return dict(_libraries(config) if _inherited is None else _inherited)


def read_for_forks(config: VllmConfig) -> None:
    """Once, in the zygote, which saves each rank and front end seconds of its start. They do it by themselves where the
    tokenizer cannot be loaded here: it may be any code, and forks lack the threads that it starts."""
    global _inherited
    try:
        in_fork(partial(_try_tokenizer, config), "tries the tokenizer")
    except (RuntimeError, OSError) as error:
        log.debug("tokenizer_not_shared", reason=str(error))
    else:
        _inherited = dict(_libraries(config))


def _try_tokenizer(config: VllmConfig) -> None:
    signal.alarm(TRIAL_S)
    cached_tokenizer_from_config(config.model_config)
    if len(os.listdir("/proc/self/task")) > 1 or torch.cuda.is_initialized():
        raise RuntimeError("it starts threads, or uses a GPU")


def _libraries(config: VllmConfig) -> Iterator[tuple[str, StructuredOutputBackend]]:
    if (tokenizer := cached_tokenizer_from_config(config.model_config)) is None:
        return
    for name, place in LIBRARIES.items():
        if config.structured_outputs_config.backend not in ("auto", name):
            continue
        try:
            kind = pkgutil.resolve_name(f"vllm.v1.structured_output.{place}")
            library = kind(config, tokenizer=tokenizer, vocab_size=config.model_config.get_vocab_size())
        except Exception as error:  # of any kind, if it does not know such a tokenizer: a request for it is told so
            log.debug("grammar_library_not_ready", library=name, reason=str(error))
            continue
        if name != OPENS_FILES:
            yield name, library
