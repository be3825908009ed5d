"""A grammar's trial, which runs in a sandbox: vLLM's validation, and then everything that a rank would do with it.

Ranks compile the grammar again, because a serialized one can take gigabytes.
"""

import ctypes
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from starlette.datastructures import State
from vllm.config import VllmConfig
from vllm.entrypoints.generate.base.protocol import validate_structural_tag_payload
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.structured_output.request import get_structured_output_key

from elastic_daemon.vllm_compat.requests.grammar_backends import (
    TRIAL_STACK_BYTES,
    TRIAL_STALL_S,
    build_grammar_backend,
    get_grammar_backends,
    thread_stack_size,
)

WALK_TOKENS = 32
GIL_PROBE_INTERVAL_S = 0.01

_backends: dict[str, Any] = {}


@dataclass(frozen=True)
class AcceptedGrammar:
    changes: dict[str, Any]
    """The fields that vLLM's validation sets: the backend, and for some backends a converted grammar."""
    matcher_bytes: int
    """What each choice takes in a rank, besides the compiled grammar that they share."""


def try_grammar(state: State, structured: StructuredOutputsParams) -> AcceptedGrammar:
    """Raise VLLMValidationError if the grammar is invalid or would stall a rank."""
    config, tokenizer = state.vllm_config, state.online_renderer.renderer.tokenizer
    if not _backends:
        _backends.update(get_grammar_backends(config))
    try:
        changes = _validate(config, tokenizer, structured)
        if (name := structured._backend) not in _backends:
            _backends[name] = build_grammar_backend(config, name)
        compile_grammar = partial(_compile, _backends[name], structured)
        grammar = _run_in_compile_thread(compile_grammar)
        with_matcher = _allocated_bytes()
        del grammar
        matcher_bytes = max(with_matcher - _allocated_bytes(), 0)
        _walk(_run_in_compile_thread(compile_grammar), _backends[name])  # as a second choice, from the backend's cache
    except (VLLMValidationError, MemoryError):
        raise
    except Exception as error:  # each library has its own errors
        raise VLLMValidationError(f"the grammar cannot be compiled: {error}") from error
    return AcceptedGrammar(changes, matcher_bytes)


def _validate(config: VllmConfig, tokenizer: Any, structured: StructuredOutputsParams) -> dict[str, Any]:
    if structured.structural_tag is not None:  # the request models leave this to the trial
        validate_structural_tag_payload(structured.structural_tag, parameter="response_format")
    before, params = dict(vars(structured)), SamplingParams(structured_outputs=structured)
    params._validate_structured_outputs(config.model_config, config.structured_outputs_config, tokenizer)
    return {name: value for name, value in vars(structured).items() if value is not before.get(name)}


def _compile(backend: Any, structured: StructuredOutputsParams) -> Any:
    eos = backend.tokenizer.eos_token_id
    grammar = backend.compile_grammar(*get_structured_output_key(structured), None if eos is None else {eos})
    if (matcher := getattr(grammar, "ll_matcher", None)) is not None and matcher.is_error():  # vLLM only logs it
        raise ValueError(matcher.get_error())
    return grammar


def _run_in_compile_thread(function: Callable[[], Any]) -> Any:
    """Run `function` in a thread, as a rank does, and check how long it holds the GIL at a time."""
    result: Future[Any] = Future()
    measured = threading.Event()  # a thread's clock ends with it

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:  # Rust's panics are no `Exception`
            result.set_exception(error if isinstance(error, Exception) else RuntimeError(str(error)))
        measured.wait()

    thread = threading.Thread(target=run)
    with thread_stack_size(TRIAL_STACK_BYTES):
        thread.start()
    assert thread.ident is not None
    clock, used_s, longest_s, is_done = time.pthread_getcpuclockid(thread.ident), 0.0, 0.0, False
    while not is_done:
        is_done = bool(wait([result], GIL_PROBE_INTERVAL_S).done)
        previous_s, used_s = used_s, time.clock_gettime(clock)
        longest_s = max(longest_s, used_s - previous_s)
    measured.set()
    thread.join()
    value = result.result()
    _check_stall("compiling the grammar", longest_s)
    return value


def _walk(grammar: Any, backend: Any) -> None:
    """Generate random tokens that the grammar allows, and check the time of each step."""
    vocab_size = getattr(backend, "ll_tokenizer", backend).vocab_size
    bitmask = torch.from_numpy(words := np.zeros((1, (vocab_size + 31) // 32), np.int32))
    choose = random.Random(0).choice
    for _ in range(WALK_TOKENS):
        started = time.thread_time()
        grammar.fill_bitmask(bitmask, 0)
        is_running = False
        if len(allowed := np.flatnonzero(words)):
            index = int(allowed[choose(range(len(allowed)))])
            token = 32 * index + choose([bit for bit in range(32) if int(words[0, index]) >> bit & 1])
            is_running = token < vocab_size and grammar.accept_tokens("trial", [token]) and not grammar.is_terminated()
        _check_stall("one token of the grammar", time.thread_time() - started)
        if not is_running:
            return


def _check_stall(activity: str, seconds: float) -> None:
    if seconds > TRIAL_STALL_S:
        raise VLLMValidationError(
            f"{activity} would stall all other requests for {seconds:.1f} s, but the limit is {TRIAL_STALL_S} s"
        )


class _MallocInfo(ctypes.Structure):
    _fields_ = (("counters", ctypes.c_size_t * 10),)


def _allocated_bytes() -> int:
    """Return the bytes that malloc has handed out, or 0 before glibc 2.33. Unlike the RSS, this falls on each free."""
    if not hasattr(libc := ctypes.CDLL(None), "mallinfo2"):
        return 0
    mallinfo = ctypes.CFUNCTYPE(_MallocInfo)(("mallinfo2", libc))
    _, _, _, _, mapped, _, _, in_arenas, _, _ = mallinfo().counters
    return int(mapped + in_arenas)
