"""Runs a worker's integrity checks without an engine core, to show that they raise no false alarm and miss no bit."""

from itertools import chain
from typing import Any

import torch

from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.fault_injection import make_damaged_linear
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.integrity.model_weights import (
    iter_derived_constants,
    iter_loaded_weights,
    iter_lora_slots,
    iter_modules,
    iter_packed_layers,
)


class IntegrityChecks:
    """Create this after the worker's first step, as a rank does. Its plan must enable `integrity_checks`."""

    def __init__(self, worker: Any) -> None:
        self.audit = ArithmeticAudit.create(worker)
        self.weights = worker.start_weight_checks(self.audit.tensors)
        self.first_audit = self.audit.run()
        self._device = worker.model_runner.device
        self._models = worker.model_runner._loaded_models.models

    def assert_clean(self) -> None:
        """Assert that nothing since startup has changed a checksum or the audit's result."""
        assert audits_agree(self.audit.run(), self.first_audit), "the audit's result has changed"
        assert (damage := self.weights.find_damage()) is None, damage

    @torch.inference_mode()
    def assert_finds_flipped_bits(self) -> None:
        """Flip one bit in each tensor in turn, and restore it. Weights inside oneDNN are replaced as a whole."""
        modules = list(iter_modules(self._models))
        kinds = (iter_loaded_weights, iter_derived_constants, iter_lora_slots)
        for name, weight in chain(*(kind(modules) for kind in kinds), self.audit.tensors.items()):
            if weight.numel() and weight.device.type == self._device.type:
                byte = weight.detach()[(-1,) * weight.dim()].view(1).view(torch.uint8)[0]
                byte ^= 1
                damage = self.weights.find_damage()
                byte ^= 1
                assert damage is not None, f"a flipped bit in {name} is not found"
        for name, layer, matrix in iter_packed_layers(modules):
            if hasattr(layer, "cpu_linear"):
                with override_attrs(layer, cpu_linear=make_damaged_linear(layer, matrix, "finite")):
                    assert self.weights.find_damage() is not None, f"damage to {name} is not found"
