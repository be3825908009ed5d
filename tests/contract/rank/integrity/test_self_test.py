"""The self-test accepts only checks that work, and leaves the weights as they were."""

import pytest
import torch

from elastic_daemon.rank.integrity import references
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.integrity.self_test import SelfTestFailed, WeightsNotRestored, prove_checks
from elastic_daemon.rank.integrity.weights import UncheckedWeights, WeightChecker

pytestmark = pytest.mark.contract

CPU = torch.device("cpu")


def make_experts(seed: int = 0) -> torch.Tensor:
    return torch.randn((3, 4, 16), generator=torch.Generator().manual_seed(seed))


def prove(checker: WeightChecker) -> None:
    prove_checks(checker, ArithmeticAudit(torch.float32, CPU), CPU, 64)


@pytest.mark.parametrize("view", [lambda t: t, lambda t: t[:, :, :9], lambda t: t.mT, lambda t: t[0, 0, 0]])
def test_working_checks_pass(view) -> None:
    weights, checker = make_experts(), WeightChecker()
    checker.add_dense({"weight": view(weights)})
    prove(checker)
    assert torch.equal(weights, make_experts())


def test_weight_that_warm_up_changes_is_a_false_alarm() -> None:
    checker = WeightChecker([{"w": (experts := make_experts())}], ["layer"])
    experts[2, 3, 5] += 1
    with pytest.raises(SelfTestFailed, match=r"layer\.w"):
        prove(checker)


def test_blind_checks_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "checksum_words", lambda words: torch.ones(len(words), dtype=torch.int64))
    with pytest.raises(SelfTestFailed, match="no alarm"):
        prove(WeightChecker([{"w": (experts := make_experts())}], ["layer"]))
    assert torch.equal(experts, make_experts())


def test_error_while_the_bit_is_flipped_restores_it(monkeypatch: pytest.MonkeyPatch) -> None:
    checker = WeightChecker([{"w": (experts := make_experts())}], ["layer"])
    monkeypatch.setattr(checker, "find_damage", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        prove(checker)
    assert torch.equal(experts, make_experts())


def test_failed_restoration_is_fatal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "equal", lambda *_: False)
    with pytest.raises(WeightsNotRestored):
        prove(WeightChecker([{"w": make_experts()}], ["layer"]))


def test_expert_from_a_rank_without_checks_gets_a_reference() -> None:
    sender = UncheckedWeights([{"w": make_experts(1)}]).experts[0]
    sender.values.fill_(7)  # as after a transfer from a rank with checks
    receiver = WeightChecker([{"w": (experts := make_experts())}], ["layer"])
    sent, slot = ([part[1] for part in one.slot_bytes] for one in (sender, receiver.experts[0]))
    assert not receiver.experts[0].differs(sent)
    torch._foreach_copy_(slot, sent)
    receiver.complete_references([(0, slot)])
    assert receiver.find_damage() is None
    experts[1, 0, 0] += 1
    assert receiver.find_damage().slots == ((0, 1),)
