"""A repair passes the model's code by only where that does nothing but hand the bytes of an expert to loaders."""

import json

import pytest
import torch

from elastic_daemon.rank.experts.load_plans import _TensorView
from tests.support import fork_server

pytestmark = pytest.mark.contract

SHARES = {
    "swaps two tensors": 1,
    "swaps them in the last layer": 3 / 4,
    "limits numbers in place": 0,
    "limits those of one tensor": 0,
}
"""Of the lost experts, those that need none of the model's code."""


def test_what_the_code_of_a_model_does_decides(tmp_path):
    status, said = fork_server.run("tests.contract.models.odd_loading", str(tmp_path), *SHARES, timeout_s=280)
    assert status == 0, said[-3000:]
    lines = [json.loads(line) for line in said.splitlines() if line.startswith('{"way"')]
    for line, share in zip(lines, SHARES.values(), strict=True):
        assert line["lost"] > 0 and line["wrong"] == 0, line
        assert line["by_calls"] == share * line["lost"], line


PARTS = {
    "whole": lambda expert: expert,
    "transposed": lambda expert: expert.t(),
    "second half": lambda expert: expert.chunk(2, dim=1)[1],
    "every other row": lambda expert: expert[1::2],
    "as bytes": lambda expert: expert.view(torch.uint8),
    "one number": lambda expert: expert[3, 5],
}


def stored(expert):
    return {"role": expert.view(-1).view(torch.uint8)}


@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_a_part_of_one_expert_is_found_in_another(part):
    experts = torch.rand(3, 4, 6)
    view = _TensorView.find(part(experts[1]), stored(experts[1]))
    assert torch.equal(view.apply(stored(experts[2])), part(experts[2]))


@pytest.mark.parametrize("other", [lambda it: it[0], lambda it: it[1:], lambda it: it[:, 0], lambda it: it[1].clone()])
def test_what_reaches_beyond_an_expert_is_no_part_of_it(other):
    experts = torch.rand(3, 4, 6)
    assert _TensorView.find(other(experts), stored(experts[1])) is None


def test_the_benchmark_loads_experts_in_each_way(tmp_path):
    status, said = fork_server.run("bench.survivor", "--passes", "1", "--json", str(tmp_path / "found"), timeout_s=280)
    assert status == 0, said[-3000:]
    found = json.loads((tmp_path / "found").read_text())
    assert found["experts"] > 0 and found["wrong"] == 0
    assert {"as in a recovery", "from copies"} <= found["seconds"].keys()
