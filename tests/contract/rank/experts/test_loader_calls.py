"""Replay load plans are used only where the model's code merely passes an expert's bytes to loaders."""

import json

import pytest
import torch

from elastic_daemon.rank.experts.load_plans import _TensorView
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.long]

REPLAYED_FRACTION = {
    "swaps two tensors": 1,
    "swaps them in the last layer": 3 / 4,
    "limits numbers in place": 0,
    "limits those of one tensor": 0,
}
"""The fraction of lost experts that a plan can load, for each variant of `odd_loading`."""


def test_replay_plan_depends_on_model_code(tmp_path):
    status, output = fork_server.run(
        "tests.contract.models.odd_loading", str(tmp_path), *REPLAYED_FRACTION, timeout_s=280
    )
    assert status == 0, output[-3000:]
    reports = [json.loads(line) for line in output.splitlines() if line.startswith('{"way"')]
    for report, fraction in zip(reports, REPLAYED_FRACTION.values(), strict=True):
        assert report["lost"] > 0 and report["wrong"] == 0, report
        assert report["by_calls"] == fraction * report["lost"], report


PARTS = {
    "whole": lambda expert: expert,
    "transposed": lambda expert: expert.t(),
    "second half": lambda expert: expert.chunk(2, dim=1)[1],
    "every other row": lambda expert: expert[1::2],
    "as bytes": lambda expert: expert.view(torch.uint8),
    "one number": lambda expert: expert[3, 5],
}


def as_raw_expert(expert):
    return {"role": expert.view(-1).view(torch.uint8)}


@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_tensor_view_applies_to_another_expert(part):
    experts = torch.rand(3, 4, 6)
    view = _TensorView.find(part(experts[1]), as_raw_expert(experts[1]))
    assert torch.equal(view.apply(as_raw_expert(experts[2])), part(experts[2]))


@pytest.mark.parametrize("other", [lambda t: t[0], lambda t: t[1:], lambda t: t[:, 0], lambda t: t[1].clone()])
def test_tensor_outside_the_expert_has_no_view(other):
    experts = torch.rand(3, 4, 6)
    assert _TensorView.find(other(experts), as_raw_expert(experts[1])) is None
