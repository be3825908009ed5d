"""Proves at startup that the integrity checks work on this device, with this model's weights and kernels."""

import contextlib
from collections.abc import Iterator

import torch

from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.errors import StartError
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.integrity.weights import ScanProgress, WeightChecker
from elastic_daemon.vllm_compat.devices import is_accelerator


class SelfTestFailed(Exception):
    """The checks cannot be trusted. The weights are as before."""


class WeightsNotRestored(StartError):
    """The planted change may still be there, so the rank must not serve."""


def prove_checks(weights: WeightChecker, audit: ArithmeticAudit, device: torch.device, slice_bytes: int) -> None:
    """Raise unless intact weights raise no alarm and a flipped bit does, in a rolling check and in a confirmation."""
    with weights.proving():
        _prove_silence(weights, audit, device, slice_bytes)
        _prove_alarm(weights, device)


def _prove_silence(weights: WeightChecker, audit: ArithmeticAudit, device: torch.device, slice_bytes: int) -> None:
    audit.start()
    while weights.start_next(slice_bytes):
        pass
    if _wait_for_results(weights, device) != ScanProgress(mismatch=False, pass_finished=True):
        damage = weights.find_damage()
        raise SelfTestFailed(f"an alarm on unchanged weights: {damage.tensors[0] if damage else 'not repeatable'}")
    if (result := audit.poll()) is None or not audits_agree(result, audit.run()):
        raise SelfTestFailed("the results of the audit are not repeatable")


def _prove_alarm(weights: WeightChecker, device: torch.device) -> None:
    with _flipped_bit(weights.first_piece.content):
        weights.start_next(1)
        is_noticed = _wait_for_results(weights, device).mismatch
        is_confirmed = weights.find_damage([(0, 0)] if weights.experts else None) is not None
    weights.restart_pass()
    if not (is_noticed and is_confirmed):
        raise SelfTestFailed(f"no alarm for a flipped bit in {weights.first_piece.name}")
    if (damage := weights.find_damage()) is not None:
        raise SelfTestFailed(f"an alarm on restored weights: {damage.tensors[0]}")


def _wait_for_results(weights: WeightChecker, device: torch.device) -> ScanProgress:
    if is_accelerator(device):
        torch.cuda.current_stream(device).synchronize()
    return weights.poll()


@contextlib.contextmanager
def _flipped_bit(tensor: torch.Tensor) -> Iterator[None]:
    """Flip a bit of the first element. The host keeps the original and verifies its return, without any checksum."""
    with torch.inference_mode():
        element = tensor[(0,) * tensor.dim()].view(1).view(torch.uint8)
        original = element.to("cpu", copy=True)
        try:
            element.copy_(original ^ 1)
            yield
        finally:
            try:
                element.copy_(original)
                is_restored = torch.equal(element.cpu(), original)
            except Exception as error:
                raise WeightsNotRestored("a weight cannot be restored after the integrity self-test") from error
            if not is_restored:
                raise WeightsNotRestored("a weight differs after the integrity self-test has restored it")
