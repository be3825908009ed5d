"""A faster check of `SamplingParams.extra_args`, which vLLM repeats for each prompt, and in a rank for each choice."""

from collections.abc import Callable

import msgspec
from vllm.sampling_params import SamplingParams

from elastic_daemon import patches

Check = Callable[[SamplingParams], None]


def install() -> None:
    patches.wrap("scheduler.extra_args_check", SamplingParams, _verify_extra_args=_skip_if_encodable)


def _skip_if_encodable(verify: Check) -> Check:
    """vLLM looks for integers that MessagePack cannot hold. The encoder finds those much faster."""

    def verify_unless_encodable(params: SamplingParams) -> None:
        try:
            values = (params.extra_args or {}).items()  # bytes need no check, and a long context's are large
            msgspec.msgpack.encode({key: value for key, value in values if not isinstance(value, bytes)})
        except Exception:
            verify(params)  # it decides, and words the error

    return verify_unless_encodable
