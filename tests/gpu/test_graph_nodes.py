"""Recorded kernels of graphs that are already launched can be disabled, without affecting other kernels."""

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.distributed.graph_nodes import GraphNodes, NodeDisabler

pytestmark = pytest.mark.gpu

LAYERS = 48
CYCLES = 10**9  # half a second, which simulates waiting for a peer


def test_queued_graphs_skip_disabled_nodes():
    recorded, others = torch.zeros(2, device="cuda")
    graph, nodes = torch.cuda.CUDAGraph(), GraphNodes(NodeDisabler(recorded.device))
    with torch.cuda.graph(graph):
        torch.cuda._sleep(CYCLES)
        for _ in range(LAYERS):
            others.add_(1)
            with nodes.recording():
                pass  # like a collective in a group of one
            with nodes.recording():
                recorded.add_(1)
    graph.replay()
    nodes.on_launched()
    assert (recorded.item(), others.item()) == (LAYERS, LAYERS)
    graph.replay()
    graph.replay()
    nodes.disable()
    assert (recorded.item(), others.item()) == (LAYERS, 3 * LAYERS)
