"""The arithmetic audit shows a single wrong element, but not another way of rounding."""

import math

import pytest
import torch
from torch.nn import functional

from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.rank.integrity.audit import EXPERT_TOKENS, EXPERT_TOLERANCES, ArithmeticAudit, summarize
from tests.support import fork_server

pytestmark = pytest.mark.contract

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    scratch = str(tmp_path_factory.mktemp("audited"))
    return fork_server.run_for_json("tests.contract.rank.integrity.audited_rank", scratch, timeout_s=200)


@pytest.mark.newer_vllm
def test_audit_is_repeatable_and_leaves_the_rank_alone(report):
    assert report["later"] == report["first"]
    assert not report["touched"]


def test_one_wrong_element_of_the_serving_kernel_shows(report):
    assert not audits_agree(report["wrong"], report["first"])


def test_rank_whose_kernel_cannot_be_audited_agrees_with_its_peers(report):
    assert 0 < len(report["without_expert"]) < len(report["first"]) <= 256
    assert audits_agree(report["without_expert"], report["first"])


def agree(a, b):
    return audits_agree(*(summarize(output, EXPERT_TOLERANCES[a.dtype]).tolist() for output in (a, b)))


@pytest.mark.parametrize("dtype", EXPERT_TOLERANCES)
@pytest.mark.parametrize("width", [128, 7168])
def test_errors_show_but_rounding_does_not(dtype, width):
    generator = torch.Generator().manual_seed(0)
    hidden, gate_up, down = (
        (torch.randn(rows, columns, generator=generator) / (1 if rows == EXPERT_TOKENS else columns**0.5)).to(dtype)
        for rows, columns in ((EXPERT_TOKENS, width), (256, width), (width, 128))
    )

    def run_expert(intermediate):
        gate, up = functional.linear(hidden.double(), gate_up.double()).to(intermediate).chunk(2, -1)
        return functional.linear((functional.silu(gate) * up).double(), down.double()).to(dtype)

    output = run_expert(dtype)
    assert agree(output, run_expert(torch.float64))
    assert not agree(output, output * 1.05)
    for index in (0, output.numel() - 1, *torch.randint(output.numel(), (50,), generator=generator).tolist()):
        wrong = output.clone()
        wrong.view(-1)[index] += 2 * output.std()
        assert not agree(output, wrong), index


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_output_deviates_with_finite_values(value):
    audit = ArithmeticAudit(torch.float32, CPU)
    healthy = audit.run()
    audit.tensors["weight"][3, 5] = value
    result = audit.run()
    assert all(map(math.isfinite, result))
    assert not audits_agree(result, healthy)


def test_each_result_is_returned_once():
    audit = ArithmeticAudit(torch.float16, CPU)
    assert audit.poll() is None
    audit.start()
    assert [audit.poll(), audit.poll()] == [audit.run(), None]
