"""Prints how often attention breaks a graph capture if the engine was imported first."""

import os

from elastic_daemon.node.zygote.imports import import_engine
from elastic_daemon.vllm_compat.imports.breakable_graphs import BREAKABLE_CUDAGRAPH_ENV


class Capture:
    """A stand-in for vLLM's breakable capture that needs no GPU."""

    _capturing = True
    breaks = 0

    def add_eager(self, _: object) -> None:
        self.breaks += 1


def main() -> int:
    import_engine()
    assert BREAKABLE_CUDAGRAPH_ENV not in os.environ
    from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture
    from vllm.model_executor.layers.attention.attention import unified_attention_with_output
    from vllm.model_executor.layers.attention.mla_attention import unified_mla_attention_with_output

    capture = BreakableCUDAGraphCapture._tls.active = Capture()
    unified_attention_with_output(None, None, None, None, "layer")
    unified_mla_attention_with_output(None, None, None, None, "layer")
    return capture.breaks


if __name__ == "__main__":
    print(main())
