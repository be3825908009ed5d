"""Import support for vLLM's breakable CUDA graphs, which split a capture at marked layers instead of by compiling.

vLLM decides at import time whether a layer can break a capture, from a variable that it sets once it knows the model.
The zygote imports those layers before any model is known.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

BREAKABLE_CUDAGRAPH_ENV = "VLLM_USE_BREAKABLE_CUDAGRAPH"


@contextmanager
def breakable_cudagraph_imports() -> Iterator[None]:
    """Make layers imported in this context breakable. Outside a breakable capture they behave as usual."""
    previous = os.environ.get(BREAKABLE_CUDAGRAPH_ENV)
    os.environ[BREAKABLE_CUDAGRAPH_ENV] = "1"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[BREAKABLE_CUDAGRAPH_ENV]
        else:
            os.environ[BREAKABLE_CUDAGRAPH_ENV] = previous
