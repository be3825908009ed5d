"""Tests which tensor-parallel sizes a model allows."""

import pytest

from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.checkpoint.size.tp_sizes import valid_tp_sizes
from elastic_daemon.cli.plan.redundancy import estimate_restart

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


def test_restart_estimate_uses_valid_tp_sizes():
    size = ModelSize(96, 1, 1.0, 0.0)
    assert (estimate_restart(size, 1000.0, 8, MODEL).gpus, estimate_restart(size, 1000.0, 8).gpus) == (6, 4)
