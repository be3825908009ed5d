"""Runs the integrity checks on a rank that may get peers. Argument: SCRATCH_DIR.

It fails on a false alarm, a missed bit, or a host synchronization on a GPU, and prints one JSON object:

- `first`, `later`: the audit at startup, and after requests. `wrong`: with one wrong element in the kernel's output.
- `touched`: whether an audit changed the random state or the load counters of EPLB.
- `without_expert`: the audit of a rank whose kernel cannot be called.
"""

import contextlib
import json
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import torch

from bench.gpu.formats.integrity import IntegrityChecks
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.worker.base import get_driver_worker
from tests.contract.rank.engine.aborted_steps import make_engine, tokens


@contextlib.contextmanager
def forbid_synchronization(device: torch.device) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        if device.type == "cuda":
            torch.cuda.set_sync_debug_mode("error")
            stack.callback(torch.cuda.set_sync_debug_mode, "default")
        yield


def run_pass(checks: IntegrityChecks) -> tuple[float, ...]:
    """Run the checksums and the audit as between steps, and return the audit's result."""
    checks.audit.start()
    while not (progress := checks.weights.poll()).pass_finished:
        assert not progress.mismatch
        checks.weights.start_next(1 << 20)
    assert not progress.mismatch
    while (result := checks.audit.poll()) is None:
        pass
    return result


def get_state(worker: Any) -> list[Any]:
    (eplb,) = worker.model_runner.eplb_state.model_states.values()
    generators = [state.tolist() for state in worker.random_state if isinstance(state, torch.Tensor)]
    return [*generators, eplb.expert_load_pass.tolist()]


def main(scratch: str) -> None:
    engine = make_engine(scratch, "--dtype", "bfloat16")
    worker: Any = get_driver_worker(engine.engine_core.engine_core.model_executor)
    worker.verify_step()
    checks = IntegrityChecks(worker)
    tokens(engine, disturbed=False)
    before = get_state(worker)
    with forbid_synchronization(worker.model_runner.device):
        later = run_pass(checks)
    report = {"first": checks.first_audit, "later": later, "touched": get_state(worker) != before}
    checks.assert_finds_flipped_bits()

    kernel = type(worker.model_runner._moe_model.moe_layers[0].routed_experts.quant_method.moe_kernel.fused_experts)
    apply = kernel.apply

    def apply_wrongly(self: Any, *, output: torch.Tensor, **kwargs: Any) -> None:
        apply(self, output=output, **kwargs)
        output[-1, -1] += 2 * output.std()

    with mock.patch.object(kernel, "apply", apply_wrongly):
        report["wrong"] = run_pass(checks)
    with mock.patch.object(kernel, "apply", side_effect=AssertionError("unsupported shape")):
        report["without_expert"] = ArithmeticAudit.create(worker).run()
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
