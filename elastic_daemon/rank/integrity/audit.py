"""The arithmetic audit: every shard computes the same known inputs, and the controller compares the results.

The audit runs a matrix product, a softmax, and one expert with the kernel that serves requests. It has its own copy of
that expert, its own instance of the kernel and its own workspace, so it neither depends on the placement nor touches
anything that steps use.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

import structlog
import torch
from torch.nn import functional
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.forward_context import set_forward_context
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.v1.worker import workspace

from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.patches.exact_sums import partial_sums
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.errors import is_device_fault, summarize_error
from elastic_daemon.rank.experts.kernel_view import TRTLLM_FP8_MULTIPLE
from elastic_daemon.rank.experts.slots import ExpertSlots
from elastic_daemon.rank.integrity.pending_copy import PendingCopy
from elastic_daemon.vllm_compat.transient_errors import is_transient

if TYPE_CHECKING:
    from elastic_daemon.rank.worker.base import ElasticWorker

log = structlog.get_logger(__name__)

DENSE_SHAPE: Final = (32, 256)
EXPERT_TOKENS: Final = 2
MAX_SUMS: Final = 80  # per output; the fewer elements a sum has, the smaller the error that shows in it
MIN_SUM_ELEMENTS: Final = 64  # with fewer, an error could change a sum and its norm alike
NON_FINITE: Final = 1e30

# A group may mix devices. These tolerances are relative to the norm of the elements of a sum.
DENSE_TOLERANCES: Final = {torch.float32: 1e-3, torch.float16: 4e-3, torch.bfloat16: 3e-2}
"""Another summation order uses about a tenth of these."""
EXPERT_TOLERANCES: Final = {torch.float32: 1e-3, torch.float16: 1e-2, torch.bfloat16: 8e-2}
"""A kernel that does not round its intermediate results uses about half of these."""
QUANTIZED_TOLERANCE: Final = 0.25  # likewise, if activations are rounded to 8 bits
SCALE_GAIN: Final = 4  # the scale is a mean over all sums, so it is more precise than they are


def summarize(output: torch.Tensor, tolerance: float) -> torch.Tensor:
    """Reduce `output` to a few sums and its scale, in units of `tolerance`. Every element counts in one sum.

    A sum is divided by the norm of its elements, or by the mean norm if that is larger, because its rounding error is
    proportional to these. The last value shows an error in the common scale, which that division hides.
    """
    num_sums = min(MAX_SUMS, math.ceil(output.numel() / MIN_SUM_ELEMENTS))
    parts = functional.pad(output.flatten().float(), (0, -output.numel() % num_sums)).view(-1, num_sums)
    norms = torch.linalg.vector_norm(parts, dim=0)
    scale = norms.mean(0, keepdim=True).clamp(min=torch.finfo(torch.float32).tiny)
    return torch.cat([parts.sum(0) / norms.maximum(scale), SCALE_GAIN * scale.log()]) / tolerance


def _make_input(seed: int, *shape: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return values with variance 1. Unlike `randn`, `rand` gives the same bits on every CPU."""
    values = torch.rand(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu")
    return ((values - 0.5) * math.sqrt(12)).to(device, dtype)


class _ExpertAudit:
    """Expert 0 of the first MoE layer, as the only expert of the first rank in a fixed group."""

    def __init__(self, config: VllmConfig, slots: ExpertSlots, serving: RoutedExperts) -> None:
        moe, top_k, device = serving.moe_config, serving.top_k, slots.device
        size = TRTLLM_FP8_MULTIPLE * math.ceil(top_k / TRTLLM_FP8_MULTIPLE)
        # Without data or sequence parallelism, vLLM builds a kernel that exchanges no tokens.
        parallel = replace(moe.moe_parallel_config, dp_size=1, dp_rank=0, sp_size=1, ep_size=size, ep_rank=0)
        with set_current_vllm_config(config):
            layer = slots.load_separate_layer(0, 0, replace(moe, num_experts=size, moe_parallel_config=parallel))
        kernel, expected = (type(one.quant_method.moe_kernel.fused_experts) for one in (layer, serving))
        if kernel is not expected:
            raise NotImplementedError(f"vLLM selects {kernel.__name__} for one expert, not {expected.__name__}")
        layer.global_num_experts = size
        layer._expert_map = torch.tensor([0] + [-1] * (size - 1), dtype=torch.int32, device=device)
        self._config, self._layer, self._workspace = config, layer, workspace.WorkspaceManager(device)
        self._width = moe.hidden_dim_unpadded  # the padding depends on the kernel
        hidden = _make_input(0, EXPERT_TOKENS, self._width, dtype=moe.in_dtype, device=device)
        self._hidden = functional.pad(hidden, (0, moe.hidden_dim - self._width))
        # Some kernels drop an expert that a token selects twice, so the other choices are experts of other ranks.
        self._ids = torch.arange(top_k, dtype=torch.int32, device=device).repeat(EXPERT_TOKENS, 1)
        self._weights = (self._ids == 0).float()
        self._tolerance = EXPERT_TOLERANCES[moe.in_dtype] if serving.quant_config is None else QUANTIZED_TOLERANCE
        self.tensors = {
            **{name: parameter.data for name, parameter in layer.named_parameters()},
            "expert_map": layer._expert_map,
            "hidden_states": self._hidden,
            "topk_ids": self._ids,
            "topk_weights": self._weights,
        }

    def compute(self) -> torch.Tensor:
        with (
            set_forward_context(None, self._config),  # with a token count, vLLM would synchronize it with the peers
            override_attrs(workspace, _manager=self._workspace),
            override_attrs(partial_sums, tp_group=None),  # exact sums would be reduced over the shards
        ):
            output = self._layer.forward_modular(self._hidden.clone(), self._weights.clone(), self._ids.clone())
        return summarize(output[:, : self._width], self._tolerance)


class ArithmeticAudit:
    """The audit of one process. Call it between steps, from the thread that runs them."""

    def __init__(self, dtype: torch.dtype, device: torch.device, expert: _ExpertAudit | None = None) -> None:
        rows, width = DENSE_SHAPE
        self._input = _make_input(1, rows, width, dtype=dtype, device=device)
        self._weight = _make_input(2, width, width, dtype=dtype, device=device)
        self._expert, self._tolerance = expert, DENSE_TOLERANCES[dtype]
        self._pending: PendingCopy | None = None
        self.run()  # loads the kernels

    @classmethod
    def create(cls, worker: ElasticWorker) -> ArithmeticAudit:
        """Load the expert and compile the kernels. Call this at startup; it needs no peers."""
        runner = worker.model_runner
        make = partial(cls, runner.model_config.dtype, runner.device)
        if not worker.parallel_config.enable_eplb:  # such a model need not be able to load a single expert
            return make()
        try:
            layer = runner._moe_model.moe_layers[0].routed_experts
            audit = make(_ExpertAudit(worker.vllm_config, runner.expert_slots, layer))
            if not audits_agree(audit.run(), audit.run()):
                raise NotImplementedError("the kernel's results are not repeatable")
        except Exception as error:
            if is_transient(error) or is_device_fault(error):
                raise
            log.warning("audit_without_expert", reason=summarize_error(error))
            return make()
        return audit

    @property
    def has_expert(self) -> bool:
        return self._expert is not None

    @property
    def tensors(self) -> dict[str, torch.Tensor]:
        """The constant tensors. If one changed unnoticed, the device would be blamed for wrong arithmetic."""
        expert = {} if self._expert is None else self._expert.tensors
        return {"input": self._input, "weight": self._weight, **expert}

    def _compute(self) -> torch.Tensor:
        """The dense part comes first, so that results with and without the expert can be compared."""
        with torch.inference_mode():
            dense = functional.linear(self._input, self._weight), self._input.softmax(-1)
            parts = [summarize(output, self._tolerance) for output in dense]
            if self._expert is not None:
                parts.append(self._expert.compute())
            return torch.cat(parts).nan_to_num(NON_FINITE, NON_FINITE, NON_FINITE)

    def start(self) -> None:
        """Queue the audit on the current stream. This replaces a result that has not been read."""
        self._pending = PendingCopy(self._compute())

    def poll(self) -> tuple[float, ...] | None:
        """Return the result once, when it is ready. Never waits."""
        if self._pending is None or (result := self._pending.poll()) is None:
            return None
        self._pending = None
        return tuple(result.tolist())

    def run(self) -> tuple[float, ...]:
        """Run an audit and wait for the device. Not for use while serving."""
        return tuple(self._compute().tolist())
