"""Buggy user logits processors, which crash the rank that runs them."""

import ctypes
import os
from typing import Any

import torch
from vllm import SamplingParams
from vllm.v1.sample.logits_processor import BatchUpdate, LogitsProcessor, MoveDirectionality


class Raising(LogitsProcessor):
    """Fails when a request has generated as many tokens as `fails_at` in its `vllm_xargs`."""

    def __init__(self, *_: Any) -> None:
        self._rows: dict[int, tuple[int | None, list[int]]] = {}

    def is_argmax_invariant(self) -> bool:
        return False

    def update_state(self, batch_update: BatchUpdate | None) -> None:
        if batch_update is None:
            return
        for index in batch_update.removed:
            self._rows.pop(index, None)
        for index, params, _, output in batch_update.added:
            self._rows[index] = ((params.extra_args or {}).get("fails_at"), output)
        for origin, target, direction in batch_update.moved:
            moved, replaced = self._rows.pop(origin, None), self._rows.pop(target, None)
            if moved is not None:
                self._rows[target] = moved
            if replaced is not None and direction is MoveDirectionality.SWAP:
                self._rows[origin] = replaced

    def apply(self, logits: torch.Tensor) -> torch.Tensor:
        if any(len(output) == fails_at for fails_at, output in self._rows.values()):
            self.fail()
        return logits

    def fail(self):
        raise ValueError("bug in a logits processor")


class Segfaulting(Raising):
    def fail(self):
        ctypes.string_at(0)


class Aborting(Raising):
    """Fails like an uncaught C++ exception."""

    def fail(self):
        os.abort()


class Exiting(Raising):
    """Fails like a C library whose error-checking macro calls exit()."""

    def fail(self):
        ctypes.CDLL(None).exit(3)


class Unreadable(Raising):
    """Crashes the rank's input thread when it decodes a request with `unreadable` in its `vllm_xargs`."""

    def __init__(self, *_):
        super().__init__()
        check = SamplingParams._verify_args

        def fail_or_check(params):
            if "unreadable" in (params.extra_args or {}):
                raise MemoryError
            check(params)

        SamplingParams._verify_args = fail_or_check
