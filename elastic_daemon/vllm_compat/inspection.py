"""vLLM looks at the class of a model in a process of its own, since a look may start the GPU. Here it is a fork.

vLLM would start one that imports it once more, for ten seconds and longer, with each model that it has not seen on this
machine.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial

from vllm.model_executor.models import registry

from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.forks import in_fork


def by_forks() -> AbstractContextManager[None]:
    """Meanwhile. This process must not have used a GPU."""
    return changed(registry, _run_in_subprocess=partial(in_fork, does="looked at the model"))
