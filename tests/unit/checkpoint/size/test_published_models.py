"""Tests the sizes that `elastic-daemon plan` computes from the configurations of published models."""

import json
from pathlib import Path

import pytest

from elastic_daemon.checkpoint.size.estimate import read_model_size
from elastic_daemon.checkpoint.size.weight_bytes import non_expert_params
from tests.contract.models.published_models import DEEPSEEK_V3, MODELS, PublishedModel


@pytest.mark.parametrize("name", MODELS)
def test_parameter_count_matches_the_published_one(name: str, tmp_path: Path) -> None:
    published = MODELS[name]
    size = read_model_size(published.write(tmp_path))
    config = {**published.config, **published.config.get("text_config", {})}
    intermediate = config.get("moe_intermediate_size") or config["intermediate_size"]
    dense = range(config["num_hidden_layers"] - size.layers)  # dense layers come first
    non_expert = sum(
        count for _, count in non_expert_params(config, set(range(config["num_hidden_layers"])) - {*dense})
    )
    total = size.experts * size.layers * 3 * config["hidden_size"] * intermediate + non_expert
    assert total / 1e9 == pytest.approx(published.billions, rel=0.02)


@pytest.mark.parametrize(
    ("name", "gigabytes"),
    [
        ("deepseek-ai/DeepSeek-V4-Pro", 865 - 15),  # without the MTP layer
        ("deepseek-ai/DeepSeek-V4-Flash", 160 - 4),
        ("openai/gpt-oss-120b", 65.2),
    ],
)
def test_checkpoint_size_matches_the_published_one(name: str, gigabytes: float, tmp_path: Path) -> None:
    """These models have 4-bit experts."""
    size = read_model_size(MODELS[name].write(tmp_path))
    total = size.experts * size.layers * size.expert_bytes + size.other_bytes
    assert total / 1e9 == pytest.approx(gigabytes, rel=0.01)


def test_modelopt_quantization_file_is_read(tmp_path: Path) -> None:
    config = {name: value for name, value in DEEPSEEK_V3.items() if name != "quantization_config"}
    unquantized = read_model_size(PublishedModel(671, config).write(tmp_path))
    quantization = {"quant_algo": "NVFP4", "exclude_modules": ["lm_head", "model.layers.*.self_attn*"]}
    file = tmp_path / "hf_quant_config.json"
    file.write_text(json.dumps({"producer": {"name": "modelopt"}, "quantization": quantization}))
    size = read_model_size(tmp_path)
    assert size.expert_bytes == unquantized.expert_bytes * 4.5 / 16
    attention = sum(count for module, count in non_expert_params(config, range(3, 61)) if "self_attn" in module)
    assert 2 * attention < size.other_bytes < unquantized.other_bytes
