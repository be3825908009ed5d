"""What `elastic-daemon plan` computes for published models, from their configurations alone."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from elastic_daemon.model_size import read_model_size
from elastic_daemon.model_size.weight_bytes import non_expert_params
from tests.contract.models.published_models import DEEPSEEK_V3, MODELS, PublishedModel


@pytest.mark.parametrize("name", MODELS)
def test_weights_add_up_to_what_the_makers_say(name: str, tmp_path: Path) -> None:
    published = MODELS[name]
    size = read_model_size(published.write(tmp_path))
    config = {**published.config, **published.config.get("text_config", {})}
    inner = config.get("moe_intermediate_size") or config["intermediate_size"]
    dense = range(config["num_hidden_layers"] - size.layers)  # they come first
    others = sum(count for _, count in non_expert_params(config, set(range(config["num_hidden_layers"])) - {*dense}))
    total = size.experts * size.layers * 3 * config["hidden_size"] * inner + others
    assert total / 1e9 == pytest.approx(published.billions, rel=0.02)


@pytest.mark.parametrize(
    ("name", "gigabytes"),
    [
        ("deepseek-ai/DeepSeek-V4-Pro", 865 - 15),  # less the layer that predicts a further token
        ("deepseek-ai/DeepSeek-V4-Flash", 160 - 4),
        ("openai/gpt-oss-120b", 65.2),
    ],
)
def test_checkpoints_have_the_size_that_is_published(name: str, gigabytes: float, tmp_path: Path) -> None:
    """Whose experts have four bits."""
    size = read_model_size(MODELS[name].write(tmp_path))
    total = size.experts * size.layers * size.expert_bytes + size.other_bytes
    assert total / 1e9 == pytest.approx(gigabytes, rel=0.01)


def test_a_checkpoint_of_modelopt_may_say_in_a_file_of_its_own_how_it_is_quantized(tmp_path: Path) -> None:
    config = {name: value for name, value in DEEPSEEK_V3.items() if name != "quantization_config"}
    in_full = read_model_size(PublishedModel(671, config).write(tmp_path))
    quantization = {"quant_algo": "NVFP4", "exclude_modules": ["lm_head", "model.layers.*.self_attn*"]}
    file = tmp_path / "hf_quant_config.json"
    file.write_text(json.dumps({"producer": {"name": "modelopt"}, "quantization": quantization}))
    size = read_model_size(tmp_path)
    assert size.expert_bytes == in_full.expert_bytes * 4.5 / 16
    attention = sum(count for module, count in non_expert_params(config, range(3, 61)) if "self_attn" in module)
    assert 2 * attention < size.other_bytes < in_full.other_bytes
