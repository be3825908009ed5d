"""Graph pieces captured while serving keep their cuBLAS workspace when another graph is destroyed."""

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.cuda_graphs.capture import piecewise_capture

pytestmark = pytest.mark.gpu


def test_piece_survives_destruction_of_another_and_empty_cache():
    # With few, long rows, cuBLAS splits the sum and so uses its workspace.
    left, right = torch.ones(8, 1 << 16, device="cuda"), torch.ones(1 << 16, 8, device="cuda")
    expected = left @ right
    pool, stream = torch.cuda.graph_pool_handle(), torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream), piecewise_capture():
        with torch.cuda.graph(first := torch.cuda.CUDAGraph(), pool=pool, stream=stream):
            left + 1
        left @ right  # like attention between two pieces
        with torch.cuda.graph(second := torch.cuda.CUDAGraph(), pool=pool, stream=stream):
            product = left @ right
    torch.cuda.synchronize()
    first.reset()
    torch.cuda.empty_cache()
    second.replay()
    assert torch.equal(product, expected)
