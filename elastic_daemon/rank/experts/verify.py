"""A rank proves, before it serves, that it can compute its model, and that an expert is what its slot holds.

A model that a device lacks a kernel for is built all the same. The first request would end rank after rank.

A recovery moves experts by three ways: from a peer, from a copy in host memory, from the checkpoint. All are right only
if everything that makes an expert lies in its slot, and if each way brings all of it. So one expert of each kind of
layer is taken through them, and has to compute elsewhere what it computed in its place. It has to do so, too, when
its rank has another place in the group, as after the loss of a rank before it.
"""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NoReturn

import structlog
import torch
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.forward_context import set_forward_context
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts

from elastic_daemon.errors import ConfigError
from elastic_daemon.placement import IntArray
from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.vllm_compat.transient_errors import is_transient

log = structlog.get_logger(__name__)

VERIFY_NUM_TOKENS = 4
"""That an expert computes for the comparison."""

RELATIVE_TOLERANCE = 1e-3
"""Of the largest number: kernels may sum in another order elsewhere. Another expert is off by about all of it."""


@dataclass(frozen=True)
class LocalExperts:
    """The expert slots of a rank. `first`: the physical id of slot 0 in its planned group."""

    layers: Sequence[RoutedExperts]
    slots: ExpertSlots
    expert_map: IntArray
    first_physical_id: int


def verify_forward_pass(device: str, step: Callable[[int], object]) -> None:
    """Run the model once. `step`: over so many tokens. Raises ConfigError with what the device lacks."""
    try:
        step(VERIFY_NUM_TOKENS)
    except Exception as error:
        if is_transient(error):
            raise
        said = str(error).strip().splitlines()
        reason = f"{type(error).__name__}: {said[0]}" if said else _describe_raise_site(error)
        raise ConfigError(f"the model cannot be computed on {device}: {reason}") from error


def _describe_raise_site(error: Exception) -> str:
    """Of an error that says nothing: the line that raised it."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {Path(frame.filename).name}: {frame.line}"


class MoELayerCoverageCheck:
    """Proves that all steps enter the same expert layers.

    Code of some models has kernels of its own for few tokens, or for a group of one. These go past the exchange, where
    peers would wait for ever, and past the table of where experts are.
    """

    def __init__(self, layers: Sequence[RoutedExperts]) -> None:
        self._layers = layers
        self._first_step: tuple[str, set[str]] | None = None

    @contextlib.contextmanager
    def check_step(self, num_tokens: int, group_size: int) -> Iterator[None]:
        """Around one of so many tokens of this rank. Raises ConfigError."""
        entered: set[str] = set()
        with contextlib.ExitStack() as stack:
            for layer in self._layers:
                stack.enter_context(
                    KernelIdMapper.for_layer(layer).observe_calls(partial(entered.add, layer.layer_name))
                )
            yield
        this = f"a step of size {num_tokens} in a group of {group_size}"
        first, before = self._first_step = self._first_step or (this, entered)
        if not entered:
            self._raise_bypassed(this, self._layers[0].layer_name)
        if passed := before - entered:
            self._raise_bypassed(this, min(passed))
        if passed := entered - before:
            self._raise_bypassed(first, min(passed))

    @staticmethod
    def _raise_bypassed(step: str, layer: str) -> NoReturn:
        raise ConfigError(
            f"{layer}: in {step} the model's code goes past it, by a kernel that knows neither other ranks nor experts "
            "that move; another --moe-backend may do without that kernel"
        )


def verify_experts(config: VllmConfig, local: LocalExperts) -> None:
    """Raises ConfigError with the trait of the model that would make a recovery wrong. All is as before afterwards.

    Needs a group to rehearse in: layers ask their peers for tokens.
    """
    started = time.monotonic()
    proven = local.slots.get_representative_layers()
    # Without a number of tokens, or vLLM would ask the peers for theirs.
    with set_current_vllm_config(config), set_forward_context(None, config), torch.inference_mode():
        for index in proven:
            _verify_layer(local, index, local.layers[index])
            if config.parallel_config.elastic_ep_max_dp_size > 1:
                _verify_id_translation(local, local.layers[index])
    log.info("experts_proven", layers=proven, seconds=round(time.monotonic() - started, 3))


def _verify_layer(local: LocalExperts, index: int, layer: RoutedExperts) -> None:
    slots, name = local.slots, layer.layer_name
    filled = [
        SlotAssignment(index, slot, int(expert)) for slot, expert in enumerate(local.expert_map[index]) if expert >= 0
    ]
    moved, place = filled[0], filled[-1]
    before = slots.copy_to_host(index, moved.slot), slots.copy_to_host(index, place.slot)
    computed = _run_expert(local, layer, moved.slot), _run_expert(local, layer, place.slot)
    try:
        slots.copy_slot(index, moved.slot, place.slot)
        if not _is_close(_run_expert(local, layer, place.slot), computed[0]):
            raise ConfigError(
                f"{name}: an expert computes something else in another slot, so that more belongs to it than vLLM moves"
            )
        slots.fill(place, before[1])
        if not _is_close(_run_expert(local, layer, place.slot), computed[1]):
            raise ConfigError(f"{name}: an expert is not the same when it comes back from a copy in host memory")
        slots.clear(place)
        slots.load([place])
        if not slots.slot_equals(place, before[1]):
            raise ConfigError(
                f"{name}: expert {place.expert} is not the same when it is loaded from the checkpoint once more"
            )
    finally:
        slots.fill(moved, before[0])
        slots.fill(place, before[1])


def _verify_id_translation(local: LocalExperts, layer: RoutedExperts) -> None:
    view, place = KernelIdMapper.for_layer(layer), ExpertIdRange.from_layer(layer)
    computed = _run_expert(local, layer, 0)
    view.set_range(place.next_range)
    try:
        own, foreign = (
            _run_expert(replace(local, first_physical_id=place.next_range.first), layer, 0),
            _run_expert(local, layer, 0),
        )
    finally:
        view.set_range(place)
    if not _is_close(own, computed) or foreign.any():
        kernel = type(layer.quant_method.moe_kernel.fused_experts).__name__
        raise ConfigError(
            f"{layer.layer_name}: its kernel ({kernel}) would compute the wrong experts after a change of the group; "
            "choose another one with --moe-backend"
        )


def _run_expert(local: LocalExperts, layer: RoutedExperts, slot: int) -> torch.Tensor:
    """What the expert in a slot makes of some tokens, always the same."""
    device = next(layer.parameters()).device
    random = torch.Generator().manual_seed(0)  # of its own: others may rely on the state of the common one
    width = layer.moe_config.hidden_dim  # more than the layer's own where weights are padded after loading
    hidden = torch.randn(VERIFY_NUM_TOKENS, width, generator=random).to(device, layer.moe_config.in_dtype)
    # Some kernels drop an expert that a token names twice. So it names others beside this one, without a weight.
    chosen = list(dict.fromkeys([local.first_physical_id + slot, *range(layer.top_k)]))[: layer.top_k]
    ids = torch.tensor([chosen] * VERIFY_NUM_TOKENS, device=device, dtype=torch.int32)
    weights = (ids == chosen[0]).float()
    result = layer.forward_modular(hidden, weights, ids)
    assert isinstance(result, torch.Tensor)
    return result.float().clone()


def _is_close(one: torch.Tensor, other: torch.Tensor) -> bool:
    return bool((one - other).abs().max() <= RELATIVE_TOLERANCE * other.abs().max())
