"""Tests which tensor-parallel sizes a model allows."""

import pytest

from elastic_daemon.checkpoint.size.tp_sizes import valid_tp_sizes
from tests.contract.models.published_models import PublishedModel
from tests.support.plans import plan_json

MODEL = {"num_attention_heads": 48, "num_key_value_heads": 24, "num_experts": 96, "vocab_size": 190}


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, (8, 6, 4, 3, 2, 1)),
        ({"num_key_value_heads": 2}, (8, 6, 4, 2, 1)),
        ({"num_key_value_heads": 8}, (8, 4, 2, 1)),
        ({"linear_num_value_heads": 32}, (8, 4, 2, 1)),
        ({"num_experts": 128}, (8, 4, 2, 1)),
        ({"vocab_size": 126}, (8, 4, 2, 1)),
        ({"intermediate_size": 1024}, (8, 4, 2, 1)),
        ({"num_attention_heads": None}, (8, 4, 2, 1)),
    ],
)
def test_tp_size_must_divide_every_sharded_dimension(overrides, expected):
    assert valid_tp_sizes(MODEL | overrides, 8) == expected


@pytest.mark.parametrize(("vocabulary", "gpus"), [(190, 6), (126, 4)])
def test_restart_estimate_uses_valid_tp_sizes(tmp_path, vocabulary, gpus):
    directory = PublishedModel(0, MODEL | {"num_hidden_layers": 1, "vocab_size": vocabulary}).write(tmp_path)
    plan = plan_json(directory, "-dp 1 -tp 8 --gpu-memory 80 --expert-bytes 1 --other-bytes 0")
    assert plan["restart"]["gpus"] == gpus
