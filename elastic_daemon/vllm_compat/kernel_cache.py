"""Where Triton keeps what it has compiled, so that a rank which starts again finds it there."""

from __future__ import annotations

import os

VARIABLE = "TRITON_CACHE_DIR"


def keep_kernels_in_one_place() -> None:
    """Triton's own, unless the user has named another.

    Without the variable, torch sets it when it compiles a model, and not when it loads one that was compiled before.
    The first rank that came back would compile all kernels again, some of them while clients wait.
    """
    if VARIABLE not in os.environ:
        from triton import knobs  # vLLM's build for CPUs comes without

        os.environ[VARIABLE] = knobs.cache.dir
