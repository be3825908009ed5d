"""Compatibility of LoRA adapters with a model's layers."""

import re

import pytest

from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets, find_incompatibility

SHAPE = LayerShape(128, 64)
LAYERS = LoRATargets(
    {"layers.0.attention.q": SHAPE, "layers.0.mlp.gate": LayerShape(128, 16), "layers.0.attention.other": None},
    ["layers.0.mlp.experts"],
    ["layers.0.recurrent.input"],
    ("visual.",),
)


def test_dense_layers_are_accepted() -> None:
    assert find_incompatibility({"layers.0.attention.q": SHAPE}, LAYERS) is None
    assert (
        find_incompatibility({"layers.0.mlp.gate": LayerShape(128, 16), "layers.0.attention.other": SHAPE}, LAYERS)
        is None
    )


def test_encoder_layers_are_rejected_unless_text_only():
    targets = {"layers.0.attention.q": SHAPE, "visual.q": SHAPE}
    reason = find_incompatibility(targets, LAYERS)
    assert "(visual.q)" in reason and "--language-model-only" in reason
    assert find_incompatibility(targets, LAYERS, text_only=True) is None
    assert find_incompatibility({"visual.q": SHAPE}, LAYERS, text_only=True) == find_incompatibility({}, LAYERS)


@pytest.mark.parametrize("name", ["layers.0.mlp.experts", "layers.0.mlp.experts.3.down"])
def test_experts_are_rejected(name: str) -> None:
    assert f"experts ({name})" in find_incompatibility({"layers.0.attention.q": SHAPE, name: SHAPE}, LAYERS)


@pytest.mark.parametrize(
    ("targets", "pattern"),
    [
        ({f"layers.{index}.x": SHAPE for index in range(4)}, r": layers\.0\.x, layers\.1\.x and 2 more$"),
        ({"layers.0.mlp.expertsx": SHAPE}, r": layers\.0\.mlp\.expertsx$"),
        ({"layers.0.recurrent.input": SHAPE}, r"\(layers\.0\.recurrent\.input\).*--tensor-parallel-size 1"),
        ({"layers.0.attention.q": LayerShape(4096, 64)}, r"layers\.0\.attention\.q .*4096 .*128 "),
        ({}, "no layer"),
    ],
)
def test_unknown_sharded_or_mismatched_layers_are_rejected(targets: dict[str, LayerShape], pattern: str) -> None:
    assert re.search(pattern, find_incompatibility(targets, LAYERS))
