"""vLLM looks at the class of a model in a process of its own, since a look may start the GPU. Here it is a fork."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from vllm.model_executor.models import registry

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.vllm_compat.complaints import complaint_of
from elastic_daemon.vllm_compat.forks import in_fork
from elastic_daemon.vllm_compat.shortages import may_pass

T = TypeVar("T")


@contextmanager
def by_forks() -> Iterator[None]:
    """Meanwhile. This process must not have used a GPU.

    Raises StartError at the end if a fork could not be made, was killed or ran short of something. vLLM swallows that,
    and blames the model or takes another class for it.
    """
    mishaps: list[Exception] = []

    def look(body: Callable[[], T]) -> T:
        try:
            return in_fork(partial(_judged, body), "looked at the model")
        except (OSError, RuntimeError, StartError) as error:
            mishaps.append(error)
            raise

    try:
        with patches.applied("config.inspect_in_fork", registry, _run_in_subprocess=look):
            yield
    finally:
        if mishaps:
            raise StartError(f"vLLM cannot look at the model now: {complaint_of(mishaps[0])}") from mishaps[0]


def _judged(body: Callable[[], T]) -> T:
    """In the fork, since what an error was raised from stays there."""
    try:
        return body()
    except Exception as error:
        if may_pass(error):
            raise StartError(complaint_of(error)) from error
        raise ConfigError(traceback.format_exc()) from error
