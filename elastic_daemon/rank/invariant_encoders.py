"""`VLLM_BATCH_INVARIANT=1` on any device: each picture or sound is encoded by itself.

vLLM encodes those of a step together, and a request that moves has its own encoded again, among others. Encoders pad
what is short to what is long, and have convolutions, for which there are no kernels that round alike in all batches.

vLLM's test of whether two go together is replaced only while a runner encodes: to measure memory, model runner V1
insists on one batch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from vllm.multimodal import utils
from vllm.v1.worker.gpu.mm.encoder_runner import EncoderRunner

from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.changed import changed


def install() -> None:
    EncoderRunner.execute_mm_encoder = one_by_one(EncoderRunner.execute_mm_encoder)
    if VLLM.has_runner_v1:
        from vllm.v1.worker.gpu_model_runner import GPUModelRunner

        GPUModelRunner._execute_mm_encoder = one_by_one(GPUModelRunner._execute_mm_encoder)


def one_by_one(encode: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(encode)
    def encode_each(*arguments: Any, **options: Any) -> Any:
        with changed(utils, _can_batch_mm_items=lambda *_: False):
            return encode(*arguments, **options)

    return encode_each
