"""Kernels of graphs that are launched already can be switched off, and no others are."""

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from elastic_daemon.rank.distributed.graph_nodes import GraphNodes, NodeDisabler

pytestmark = pytest.mark.gpu

LAYERS = 48
CYCLES = 10**9
"""Half a second, in which the device waits as for a peer."""


def test_queued_graphs_run_without_them():
    noted, others = torch.zeros(2, device="cuda")
    graph, nodes = torch.cuda.CUDAGraph(), GraphNodes(NodeDisabler(noted.device))
    with torch.cuda.graph(graph):
        torch.cuda._sleep(CYCLES)
        for _ in range(LAYERS):
            others.add_(1)
            with nodes.recording():
                pass  # as a collective of one member
            with nodes.recording():
                noted.add_(1)
    graph.replay()
    nodes.on_launched()
    assert (noted.item(), others.item()) == (LAYERS, LAYERS)
    graph.replay()
    graph.replay()
    nodes.disable()
    assert (noted.item(), others.item()) == (LAYERS, 3 * LAYERS)
