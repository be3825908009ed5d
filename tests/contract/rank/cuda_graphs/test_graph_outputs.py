"""The outputs of MoE layers stay at the addresses that the following graph has captured."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.compilation import breakable_cudagraph
from vllm.model_executor.layers.fused_moe.runner import moe_runner

from elastic_daemon.rank.cuda_graphs.static_outputs import StaticMoEOutputs
from elastic_daemon.vllm_compat.imports.breakable_graphs import breakable_cudagraph_imports
from tests.support import fork_server

LARGEST, WIDTH = 8, 3


def layer(shared: bool = False) -> SimpleNamespace:
    """Return a MoE layer whose routed experts add one, and whose shared experts add two."""
    routed = lambda hidden, *_: hidden + 1  # noqa: E731
    both = lambda hidden, *_: (hidden + 2, hidden + 1)  # noqa: E731
    return SimpleNamespace(_forward_impl=both if shared else routed)


def step(layer: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, tokens: int, value: float) -> Any:
    """Run the layer through vLLM's custom operator."""
    monkeypatch.setattr(moe_runner, "get_layer_from_name", lambda name: layer)
    operator = moe_runner._moe_forward
    return operator(torch.full((tokens, WIDTH), value), torch.empty(0), None, None, "layer", 0)


def test_outputs_keep_their_address(monkeypatch: pytest.MonkeyPatch) -> None:
    outputs, experts = StaticMoEOutputs(LARGEST), layer()
    outputs.wrap_layer(0, experts)
    first = step(experts, monkeypatch, LARGEST, 1.0)
    kept = [torch.empty(LARGEST, WIDTH) for _ in range(50)]  # unrelated allocations in between
    again = step(experts, monkeypatch, 5, 4.0)
    assert isinstance(first, torch.Tensor) and isinstance(again, torch.Tensor) and len(kept) == 50
    assert first.data_ptr() == again.data_ptr()
    assert again.shape == (5, WIDTH) and bool((again == 5.0).all())


def test_layer_does_not_overwrite_the_previous_output(monkeypatch: pytest.MonkeyPatch) -> None:
    outputs, layers = StaticMoEOutputs(LARGEST), [layer() for _ in range(3)]
    for number, experts in enumerate(layers):
        outputs.wrap_layer(number, experts)
    result = [step(experts, monkeypatch, 4, float(number)) for number, experts in enumerate(layers[:2])]
    assert [float(output.mean()) for output in result if isinstance(output, torch.Tensor)] == [1.0, 2.0]


def test_shared_experts_have_their_own_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    outputs, experts = StaticMoEOutputs(LARGEST), layer(shared=True)
    outputs.wrap_layer(0, experts)
    shared, routed = step(experts, monkeypatch, 4, 0.0)
    assert (float(shared.mean()), float(routed.mean())) == (2.0, 1.0)
    again, _ = step(experts, monkeypatch, 4, 0.0)
    assert again.data_ptr() == shared.data_ptr()


def test_step_too_large_for_graphs_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    outputs, experts = StaticMoEOutputs(LARGEST), layer()
    outputs.wrap_layer(0, experts)
    result = step(experts, monkeypatch, LARGEST + 1, 0.0)
    assert isinstance(result, torch.Tensor) and result.shape[0] == LARGEST + 1
    assert outputs._buffers == {}


def test_layer_breaks_a_breakable_capture(monkeypatch: pytest.MonkeyPatch) -> None:
    outputs, experts, replayed = StaticMoEOutputs(LARGEST), layer(), []
    with breakable_cudagraph_imports():
        outputs.wrap_layer(0, experts)
    capture = SimpleNamespace(_capturing=True, add_eager=lambda run: replayed.append(run) or run())
    monkeypatch.setattr(breakable_cudagraph, "_weak_ref_capture_arg", lambda arg: arg)
    monkeypatch.setattr(breakable_cudagraph.BreakableCUDAGraphCapture._tls, "active", capture, raising=False)
    first = step(experts, monkeypatch, 4, 1.0)
    assert len(replayed) == 1
    first.zero_()
    replayed[0]()  # as a graph replay would
    assert bool((first == 2.0).all())


def test_attention_breaks_a_capture_despite_the_early_import() -> None:
    assert fork_server.run_for_json("tests.contract.rank.cuda_graphs.breaking_attention", timeout_s=120) == 2
