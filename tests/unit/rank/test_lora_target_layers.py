"""Which adapters can be served with a model."""

from __future__ import annotations

import pytest

from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets, find_incompatibility

SIZE = LayerShape(128, 64)
LAYERS = LoRATargets(
    {"layers.0.attention.q": SIZE, "layers.0.mlp.gate": LayerShape(128, 16), "layers.0.attention.other": None},
    ["layers.0.mlp.experts"],
    ["layers.0.recurrent.input"],
    ("visual.",),
)


def test_dense_layers_may_be_changed() -> None:
    assert find_incompatibility({"layers.0.attention.q": SIZE}, LAYERS) is None
    assert (
        find_incompatibility({"layers.0.mlp.gate": LayerShape(128, 16), "layers.0.attention.other": SIZE}, LAYERS)
        is None
    )


def test_encoders_count_only_where_requests_reach_them():
    changed = {"layers.0.attention.q": SIZE, "visual.q": SIZE}
    assert "read pictures or sounds (visual.q)" in find_incompatibility(changed, LAYERS)
    assert find_incompatibility(changed, LAYERS, text_only=True) is None
    assert find_incompatibility({"visual.q": SIZE}, LAYERS, text_only=True) == "it changes no layer"


@pytest.mark.parametrize("name", ["layers.0.mlp.experts", "layers.0.mlp.experts.3.down"])
def test_experts_may_not(name: str) -> None:
    reason = find_incompatibility({"layers.0.attention.q": SIZE, name: SIZE}, LAYERS)
    assert reason is not None and reason.startswith(f"it changes experts ({name}), which move between ranks")


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({f"layers.{number}.x": SIZE for number in range(4)}, "cannot adapt: layers.0.x, layers.1.x and 2 more"),
        ({"layers.0.mlp.expertsx": SIZE}, "what this model does not have"),
        ({"layers.0.recurrent.input": SIZE}, "it changes layers (layers.0.recurrent.input) that processes of a rank"),
        ({"layers.0.attention.q": LayerShape(4096, 64)}, "made for another model"),
        ({}, "it changes no layer"),
    ],
)
def test_what_would_be_left_out_or_wrong_is_refused(changed: dict[str, LayerShape], reason: str) -> None:
    assert reason in (find_incompatibility(changed, LAYERS) or "")
