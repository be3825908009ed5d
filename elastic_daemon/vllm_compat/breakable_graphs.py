"""vLLM's second way to split CUDA graphs: without a compiler, at places in its own code that break a capture.

It decides at the import of attention and the like whether they can do so, from a variable that it sets itself once it
knows the model. Here they are imported before any model is known.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

BREAKABLE_CUDAGRAPH_ENV = "VLLM_USE_BREAKABLE_CUDAGRAPH"


@contextmanager
def breakable_cudagraph_imports() -> Iterator[None]:
    """What is imported meanwhile can break a capture. Without such a capture it runs as it would otherwise."""
    given = os.environ.get(BREAKABLE_CUDAGRAPH_ENV)
    os.environ[BREAKABLE_CUDAGRAPH_ENV] = "1"
    try:
        yield
    finally:
        if given is None:
            del os.environ[BREAKABLE_CUDAGRAPH_ENV]
        else:
            os.environ[BREAKABLE_CUDAGRAPH_ENV] = given
