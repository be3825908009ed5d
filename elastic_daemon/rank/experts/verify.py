"""Startup checks that a rank can run its model, and that its experts survive a recovery.

A model builds even if the device lacks one of its kernels, and the first request would then kill every rank.

A recovery takes experts from a peer, a host copy or the checkpoint. That is correct only if the slot holds all of an
expert's state and each path transfers all of it. So one expert of each kind of layer goes through every path and must
give the same output, also when its rank has another position in the group.
"""

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import structlog
import torch
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.forward_context import set_forward_context
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon.checkpoint.size.moe_workspace import SCALE_TILE_ROWS
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.vllm_compat.transient_errors import is_transient

log = structlog.get_logger(__name__)

VERIFY_NUM_TOKENS = 4
RELATIVE_TOLERANCE = 1e-3  # of the largest output: summation order may vary by slot, and a wrong expert is off by ~1
CHUNK_TOLERANCE = 0.05  # a row's position may change its rounding, which quantization amplifies


@dataclass(frozen=True)
class LocalExperts:
    layers: Sequence[RoutedExperts]
    slots: ExpertSlots
    expert_map: IntArray
    first_physical_id: int  # of slot 0, in the planned group


def verify_forward_pass(device: str, step: Callable[[int], object]) -> None:
    """Run `step(num_tokens)` once. Raises ConfigError if the model cannot run on the device."""
    try:
        step(VERIFY_NUM_TOKENS)
    except Exception as error:
        if is_transient(error):
            raise
        if lines := str(error).strip().splitlines():
            reason = f"{type(error).__name__}: {lines[0]}"
        else:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            reason = f"{type(error).__name__} in {Path(frame.filename).name}: {frame.line}"
        raise ConfigError(f"the model cannot be computed on {device}: {reason}") from error


class MoELayerCoverageCheck:
    """Checks that all warm-up steps enter the same MoE layers.

    Some models have special kernels for few tokens or for a single rank. These bypass the EPLB tables and the dispatch,
    in which peers would wait forever.
    """

    def __init__(self, layers: Sequence[RoutedExperts]) -> None:
        self._layers = layers
        self._first_step: tuple[str, set[str]] | None = None

    @contextlib.contextmanager
    def check_step(self, num_tokens: int, group_size: int) -> Iterator[None]:
        """Wrap one step. Raises ConfigError if it or the first step bypassed a layer."""
        entered: set[str] = set()
        with contextlib.ExitStack() as stack:
            for layer in self._layers:
                mapper = KernelIdMapper.for_layer(layer)
                stack.enter_context(mapper.observe_calls(partial(entered.add, layer.layer_name)))
            yield
        step = f"a step of size {num_tokens} in a group of {group_size}"
        first_step, first_entered = self._first_step = self._first_step or (step, entered)
        expected = first_entered if entered else {self._layers[0].layer_name}
        for culprit, bypassed in ((step, expected - entered), (first_step, entered - expected)):
            if bypassed:
                raise ConfigError(
                    f"{min(bypassed)}: in {culprit} the model bypasses this layer with a kernel that supports neither "
                    "expert parallelism nor moving experts; another --moe-backend may avoid that kernel"
                )


def verify_experts(config: VllmConfig, local: LocalExperts) -> None:
    """Raise ConfigError if a recovery would corrupt this model's experts. Leaves all slots unchanged.

    Must run in `warmup_mode`, because the layers exchange tokens with their peers.
    """
    started = time.monotonic()
    layers = local.slots.get_representative_layers()
    # Pass no token count, or vLLM would synchronize it with the peers.
    with set_current_vllm_config(config), set_forward_context(None, config), torch.inference_mode():
        for index in layers:
            _verify_layer(local, index, local.layers[index])
            if config.parallel_config.elastic_ep_max_dp_size > 1:
                _verify_id_translation(local, local.layers[index])
                if config.scheduler_config.max_num_batched_tokens >= SCALE_TILE_ROWS:  # the workspace holds a chunk
                    _verify_chunks(local, local.layers[index])
    log.info("experts_verified", layers=layers, seconds=round(time.monotonic() - started, 3))


def _verify_layer(local: LocalExperts, index: int, layer: RoutedExperts) -> None:
    slots, name = local.slots, layer.layer_name
    filled = [SlotAssignment(index, slot, int(e)) for slot, e in enumerate(local.expert_map[index]) if e >= 0]
    source, target = filled[0], filled[-1]
    source_weights, target_weights = slots.copy_to_host(index, source.slot), slots.copy_to_host(index, target.slot)
    source_output, target_output = _run_expert(local, layer, source.slot), _run_expert(local, layer, target.slot)
    try:
        slots.copy_slot(index, source.slot, target.slot)
        if not _is_close(_run_expert(local, layer, target.slot), source_output):
            raise ConfigError(
                f"{name}: an expert's output changes in another slot, so vLLM does not move all its state"
            )
        slots.fill(target, target_weights)
        if not _is_close(_run_expert(local, layer, target.slot), target_output):
            raise ConfigError(f"{name}: an expert's output changes when it is restored from a copy in host memory")
        slots.clear(target)
        slots.load([target])
        if not slots.slot_equals(target, target_weights):
            raise ConfigError(f"{name}: expert {target.expert} changes when it is reloaded from the checkpoint")
    finally:
        slots.fill(source, source_weights)
        slots.fill(target, target_weights)


def _verify_id_translation(local: LocalExperts, layer: RoutedExperts) -> None:
    mapper, id_range = KernelIdMapper.for_layer(layer), ExpertIdRange.from_layer(layer)
    expected = _run_expert(local, layer, 0)
    mapper.set_range(id_range.next_range)
    try:
        at_new_id = _run_expert(replace(local, first_physical_id=id_range.next_range.first), layer, 0)
        at_old_id = _run_expert(local, layer, 0)
    finally:
        mapper.set_range(id_range)
    if not _is_close(at_new_id, expected) or at_old_id.any():
        kernel = type(layer.quant_method.moe_kernel.fused_experts).__name__
        raise ConfigError(
            f"{layer.layer_name}: the kernel {kernel} would compute the wrong experts after a regroup; "
            "choose another with --moe-backend"
        )


def _verify_chunks(local: LocalExperts, layer: RoutedExperts) -> None:
    """Run the same tokens in two chunks, in opposite orders. Their magnitudes differ, so a wrong scale shows."""
    hidden = _make_tokens(layer, SCALE_TILE_ROWS) * torch.linspace(0.1, 1, SCALE_TILE_ROWS)[:, None]
    with override_attrs(KernelIdMapper.for_layer(layer).kernel, max_rows=SCALE_TILE_ROWS):
        first, second = _run_expert(local, layer, 0, torch.cat([hidden, hidden.flip(0)])).chunk(2)
    if not _is_close(second.flip(0), first, CHUNK_TOLERANCE):
        kernel = type(layer.quant_method.moe_kernel.fused_experts).__name__
        raise ConfigError(
            f"{layer.layer_name}: the kernel {kernel} would compute wrong values when a large step is split into "
            "chunks; choose another with --moe-backend"
        )


def _make_tokens(layer: RoutedExperts, count: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)  # leaves the global generator's state alone
    width = layer.moe_config.hidden_dim  # exceeds the layer's own if weights are padded after loading
    return torch.randn(count, width, generator=generator)


def _run_expert(
    local: LocalExperts, layer: RoutedExperts, slot: int, hidden: torch.Tensor | None = None
) -> torch.Tensor:
    """Return the output of the expert in `slot`, by default for a fixed random input."""
    device = next(layer.parameters()).device
    hidden = (_make_tokens(layer, VERIFY_NUM_TOKENS) if hidden is None else hidden).to(
        device, layer.moe_config.in_dtype
    )
    # Some kernels drop an expert that a token selects twice, so fill top-k with other experts of weight zero.
    chosen = list(dict.fromkeys([local.first_physical_id + slot, *range(layer.top_k)]))[: layer.top_k]
    ids = torch.tensor([chosen] * len(hidden), device=device, dtype=torch.int32)
    weights = (ids == chosen[0]).float()
    result = layer.forward_modular(hidden, weights, ids)
    assert isinstance(result, torch.Tensor)
    return result.float().clone()


def _is_close(actual: torch.Tensor, expected: torch.Tensor, tolerance: float = RELATIVE_TOLERANCE) -> bool:
    return bool((actual - expected).abs().max() <= tolerance * expected.abs().max())
