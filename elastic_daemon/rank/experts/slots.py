"""A rank's expert slots: loading, copying and verifying single experts.

Loads go through the model's `load_weights` and vLLM's post-processing on a scratch layer, because kernels keep weights
in their own layouts (packed on CPU, shuffled or rescaled on GPUs). `load_plans.py` has faster paths for most formats.
"""

import copy
import functools
import hashlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, replace

import torch
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.utils.torch_utils import set_default_torch_dtype

from elastic_daemon.checkpoint.safetensors_io import Extent, read_ahead, read_into_cache, uncached_extents
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.expert_copies.files import Weights, as_bytes
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.distributed.interruptible import run_in_thread
from elastic_daemon.rank.experts.checkpoint import (
    CheckpointExpertReader,
    NamedTensors,
    RawExpert,
    TensorRole,
    split_fused_experts,
)
from elastic_daemon.rank.experts.exchange import describe_exchange_format
from elastic_daemon.rank.experts.loader_hooks import (
    ActivationScales,
    apply_activation_scales,
    hide_lora_layers,
    redirect_expert_loads,
)
from elastic_daemon.rank.integrity.weights import WeightChecker

SCRATCH_BYTES = 256 << 20  # of experts that are loaded at once: weights and KV cache leave little GPU memory
VERIFY_READ_TIMEOUT_S = 20.0  # to read one such batch while serving


ScratchLoadFn = Callable[[RoutedExperts, Mapping[int, int]], None]  # fills a scratch layer, given expert -> row


@dataclass(frozen=True)
class SlotAssignment:
    """A logical expert and its slot. `layer` is an index among the MoE layers."""

    layer: int
    slot: int
    expert: int


def _make_scratch_layer(layer: RoutedExperts, initial_config: FusedMoEConfig, slots: int) -> RoutedExperts:
    """Return a copy of `layer` with `slots` empty slots, which shares nothing that loading would modify."""
    expert_ptrs = {weights.data_ptr() for weights in _get_expert_params(layer).values()}  # some have two names
    shared = {name: p for name, p in layer._parameters.items() if p is None or p.data_ptr() not in expert_ptrs}
    scratch = copy.copy(layer)
    scratch.__dict__ = {**layer.__dict__, "_parameters": shared, "_buffers": dict(layer._buffers), "_modules": {}}
    scratch._buffers["_expert_map"] = None  # some kernels would validate it against the scratch slots
    config = replace(initial_config, num_local_experts=slots)
    config.hidden_dim = layer.hidden_size
    config.intermediate_size_per_partition = layer.intermediate_size_per_partition
    scratch.moe_config, scratch.local_num_experts = config, slots
    scratch.quant_method = scratch._get_quant_method(layer.layer_name, layer.quant_config, config)
    scratch.quant_method.create_weights(
        layer=scratch,
        num_experts=slots,
        hidden_size=layer.hidden_size,
        unpadded_hidden_size=config.hidden_dim_unpadded,
        intermediate_size_per_partition=layer.intermediate_size_per_partition,
        params_dtype=layer.params_dtype,
        weight_loader=scratch.weight_loader,
        global_num_experts=config.num_experts,
    )
    return scratch


@dataclass(frozen=True)
class LayerSource:
    """The model and checkpoint from which an MoE layer is loaded."""

    model: torch.nn.Module
    runner: MoERunner
    dtype: torch.dtype
    checkpoint: CheckpointExpertReader
    index: int  # among the MoE layers of `model`
    scales: ActivationScales
    initial_config: FusedMoEConfig  # for another group, vLLM might choose a kernel with another weight layout


class ExpertSlots:
    """The expert slots of all models of this process. Loading requires the current vLLM config to be set."""

    def __init__(self) -> None:
        self._layers: list[RoutedExperts] = []
        self._sources: list[LayerSource] = []
        self.on_progress: Callable[[], None] = lambda: None  # called whenever a load advances
        self.checker: WeightChecker | None = None  # set after the startup checks, which overwrite slots temporarily
        # Cached because a recovery needs them twice per expert, while its reader threads wait for the GIL.
        self._cached_params = functools.cache(lambda layer: _get_expert_params(self._layers[layer]))

    def add_model(
        self,
        model: torch.nn.Module,
        runners: Sequence[MoERunner],
        dtype: torch.dtype,
        checkpoint: CheckpointExpertReader,
        scales: Sequence[ActivationScales],
    ) -> None:
        """Append the MoE layers of a model. `scales` has one entry per layer."""
        for index, (runner, layer_scales) in enumerate(zip(runners, scales, strict=True)):
            self._layers.append(layer := runner.routed_experts)
            self._sources.append(LayerSource(model, runner, dtype, checkpoint, index, layer_scales, layer.moe_config))

    @property
    def device(self) -> torch.device:
        return next(self._layers[0].parameters()).device

    @property
    def expert_bytes(self) -> int:
        """The size of the largest expert."""
        return max(map(self.get_expert_bytes, range(len(self._layers))))

    def get_expert_bytes(self, layer: int) -> int:
        return sum(weights.nbytes for weights in self.get_slot_weights(layer, 0).values())

    def get_slot_weights(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        """Return views of the slot's weights, in kernel layout. Thread-safe."""
        return _select_row(self._cached_params(layer), slot)

    def get_all_weights(self) -> list[tuple[str, Weights]]:
        """Return each layer's name, and its weights with one row per slot."""
        return [(layer.layer_name, self._cached_params(index)) for index, layer in enumerate(self._layers)]

    def fill(self, target: SlotAssignment, weights: Weights) -> int:
        """Copy weights in kernel layout into a slot, renew its reference, and return the bytes written."""
        parameters = self.get_slot_weights(target.layer, target.slot)
        for name, parameter in parameters.items():
            parameter.copy_(weights[name])
        if self.checker is not None:
            self.checker.renew(target.layer, target.slot, weights)
        return sum(parameter.nbytes for parameter in parameters.values())

    def clear(self, target: SlotAssignment) -> None:
        weights = self.get_slot_weights(target.layer, target.slot)
        self.fill(target, {name: torch.zeros_like(part) for name, part in weights.items()})

    def copy_to_host(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        return {name: weights.to("cpu", copy=True) for name, weights in self.get_slot_weights(layer, slot).items()}

    def clone_slot(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        """Clone the slot's weights on the device, without synchronizing."""
        return {name: weights.clone() for name, weights in self.get_slot_weights(layer, slot).items()}

    def copy_slot(self, layer: int, source: int, target: int) -> None:
        """Copy an expert between slots, with exactly the tensors that a transfer from a peer would move."""
        for weights in self._layers[layer].get_expert_weights():
            weights[target].copy_(weights[source])

    def slot_equals(self, target: SlotAssignment, weights: Weights) -> bool:
        return _bytes_equal(self.get_slot_weights(target.layer, target.slot), weights)

    def load(self, assignments: Iterable[SlotAssignment], written: dict[SlotAssignment, int] | None = None) -> int:
        """Fill slots from the checkpoint and return the bytes written, which are also added to `written` per batch.

        A slot is written only after its expert is read and processed, so a failure leaves no slot half written.
        """
        by_layer = group_by_layer(assignments)
        for targets in by_layer.values():
            read_ahead(self.with_progress(uncached_extents(self._iter_extents(targets))))
        written = {} if written is None else written
        for batch in self.with_progress(self._batches(by_layer)):
            written |= {target: self.fill(target, weights) for target, weights in self._read(batch).items()}
        return sum(written[target] for targets in by_layer.values() for target in targets)

    def with_progress[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield `items`, calling `on_progress` before each."""
        for item in items:
            self.on_progress()
            yield item

    def _batches(self, by_layer: Mapping[int, Sequence[SlotAssignment]]) -> Iterator[Sequence[SlotAssignment]]:
        size = self._batch_size
        return (targets[i : i + size] for targets in by_layer.values() for i in range(0, len(targets), size))

    @property
    def _batch_size(self) -> int:
        return max(1, SCRATCH_BYTES // self.expert_bytes)

    def locate(self, target: SlotAssignment) -> dict[TensorRole, Extent]:
        """Return the expert's extents in the checkpoint."""
        source = self._sources[target.layer]
        return source.checkpoint.locate(source.index, target.expert)

    def _iter_extents(self, assignments: Iterable[SlotAssignment]) -> Iterator[Extent]:
        return (extent for target in assignments for extent in self.locate(target).values())

    def map_expert(self, target: SlotAssignment) -> tuple[dict[str, torch.Tensor], RawExpert]:
        source = self._sources[target.layer]
        return source.checkpoint.map_expert(source.index, target.expert)

    def _read(self, batch: Sequence[SlotAssignment]) -> dict[SlotAssignment, dict[str, torch.Tensor]]:
        """Read the experts of one layer from the checkpoint, and return them in kernel layout."""
        source = self._sources[batch[0].layer]
        tensors = source.checkpoint.iter_tensors(source.index, dict.fromkeys(target.expert for target in batch))
        return self.build_with_loader(functools.partial(self.load_by_model, batch[0].layer, tensors), batch)

    def build_from_bytes(self, target: SlotAssignment, raw: RawExpert) -> dict[str, torch.Tensor]:
        """Return the weights that `load` would produce if the checkpoint had `raw` for this expert."""
        source = self._sources[target.layer]
        tensors = source.checkpoint.substitute_bytes(source.index, target.expert, raw)
        return self.build_with_loader(functools.partial(self.load_by_model, target.layer, tensors), [target])[target]

    def load_by_model(self, index: int, tensors: NamedTensors, scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
        """Load `tensors` with the model's own code, while `scratch` replaces MoE layer `index`."""
        source = self._sources[index]
        with (
            hide_lora_layers(source.model),
            override_attrs(source.runner, routed_experts=scratch),
            redirect_expert_loads(scratch, rows),
        ):
            source.model.load_weights(split_fused_experts(source.model, tensors))

    def build_with_loader(
        self, load: ScratchLoadFn, batch: Sequence[SlotAssignment]
    ) -> dict[SlotAssignment, dict[str, torch.Tensor]]:
        """Run `load` on a scratch layer, and return the weights in kernel layout. `batch` must be in one layer."""
        index = batch[0].layer
        layer, source = self._layers[index], self._sources[index]
        # Balancing can give a rank two replicas of an expert, which share a row.
        rows = {expert: row for row, expert in enumerate(dict.fromkeys(target.expert for target in batch))}
        scratch = self._build_layer(index, source.initial_config, load, rows)
        processed = _get_expert_params(scratch)
        # Break the cycle layer -> parameter -> loader -> layer, or device memory would wait for the collector.
        vars(scratch).clear()
        if missing := self._cached_params(index).keys() - processed.keys():
            raise ConfigError(
                f"{layer.layer_name}: the model adds {min(missing)} to each expert with a custom loader, so a lost "
                "expert cannot be reloaded"
            )
        return {target: _select_row(processed, rows[target.expert]) for target in batch}

    def load_separate_layer(self, index: int, expert: int, config: FusedMoEConfig) -> RoutedExperts:
        """Return a copy of a layer, with its own kernel for `config`, that holds only `expert`."""
        source = self._sources[index]
        tensors = source.checkpoint.iter_tensors(source.index, [expert])
        return self._build_layer(index, config, functools.partial(self.load_by_model, index, tensors), {expert: 0})

    def _build_layer(
        self, index: int, config: FusedMoEConfig, load: ScratchLoadFn, rows: Mapping[int, int]
    ) -> RoutedExperts:
        layer, source = self._layers[index], self._sources[index]
        with set_default_torch_dtype(source.dtype), next(layer.parameters()).device:
            scratch = _make_scratch_layer(layer, config, len(rows))
            load(scratch, rows)
            with apply_activation_scales(scratch, source.scales):
                scratch.quant_method.process_weights_after_loading(scratch)
        return scratch

    def get_layer_kind(self, layer: int) -> tuple[object, ...]:
        """Return a key that is equal for layers that load and store their experts in the same way."""
        weights = [(name, part.dtype, part.shape) for name, part in _get_expert_params(self._layers[layer]).items()]
        return type(self._layers[layer].quant_method), type(self._sources[layer].model), *weights

    def get_representative_layers(self) -> list[int]:
        """Return the first layer of each kind."""
        firsts: dict[object, int] = {}
        for index in range(len(self._layers)):
            firsts.setdefault(self.get_layer_kind(index), index)
        return list(firsts.values())

    def get_layout(self, *, include_weights: bool = True, include_state: bool = False) -> Layout:
        """Return what all ranks must share: the token exchange format and, if experts can move, the weight layout.

        The description names every input of the digest, so comparing two of them shows the difference. The state is
        what a light start must reproduce.
        """
        exchanges = [describe_exchange_format(layer) for layer in self._layers]
        weights_digest = self._weights_digest() if include_weights or include_state else ""
        weights = [f"weights in layout {weights_digest}"] if include_weights else []
        digest = hashlib.sha256(repr((exchanges, weights)).encode())
        kernels = [layer.quant_method.moe_kernel.fused_experts for layer in self._layers]
        names = " and ".join(dict.fromkeys(type(kernel).__name__ for kernel in kernels))
        device = torch.cuda.get_device_name(self.device) if self.device.type == "cuda" else self.device.type
        traits = ", ".join([*dict.fromkeys(exchanges), *weights])
        shared_state = weights_digest + self._state_digest() if include_state else ""
        return Layout(digest.hexdigest(), f"{names} on {device} ({traits})", shared_state)

    def _state_digest(self) -> str:
        """Hash the values that a layer keeps for all its experts, such as activation scales and a router's bias.

        Some have an entry for each physical expert, so only the distinct values count. Integers are rank-specific maps.
        """
        state = {}
        for index, layer in enumerate(self._layers):
            in_slots = {weights.data_ptr() for weights in self._cached_params(index).values()}
            for name, tensor in (*layer.named_parameters(), *layer.named_buffers()):
                if tensor.is_floating_point() and tensor.numel() and tensor.data_ptr() not in in_slots:
                    state[f"{index}.{name}"] = tensor.detach().float().unique()
        return _hash_weights(state)[:16]

    def _weights_digest(self) -> str:
        """Hash a fresh load of expert 0 in one layer of each kind.

        vLLM chooses kernels by device, installed packages and group, and many use equal shapes in different orders.
        """
        digest = hashlib.sha256()
        for index in self.get_representative_layers():
            parts = [(name, t.dtype, t.shape, t.stride()) for name, t in self.get_slot_weights(index, 0).items()]
            (fresh,) = self._read([SlotAssignment(index, 0, 0)]).values()
            digest.update(repr((index, parts, _hash_weights(fresh))).encode())
        return digest.hexdigest()[:16]

    def hash_slots(self) -> list[list[str]]:
        """Return a digest of the weights in each slot, by layer."""
        return [
            [_hash_row(_get_expert_params(layer), slot) for slot in range(layer.local_num_experts)]
            for layer in self._layers
        ]

    def find_wrong_slots(self, expert_map: IntArray) -> list[SlotAssignment]:
        """Return the slots whose bytes differ from a fresh load of the expert that `expert_map` assigns to them."""
        filled = (
            SlotAssignment(index, slot, int(expert))
            for index in range(len(self._layers))
            for slot, expert in enumerate(expert_map[index])
            if expert >= 0
        )
        return [target for batch in self._batches(group_by_layer(filled)) for target in self._find_wrong(batch)]

    def find_wrong_slots_in_piece(self, expert_map: IntArray, piece: int) -> list[SlotAssignment] | None:
        """Like `find_wrong_slots`, but check only batch number `piece`. Return None after the last batch.

        Raises ConfigError if the storage times out, because all ranks wait for this one.
        """
        size = self._batch_size
        layer, part = divmod(piece, math.ceil(expert_map.shape[1] / size))
        if layer >= len(expert_map):
            return None
        experts = enumerate(expert_map[layer, part * size : (part + 1) * size], part * size)
        batch = [SlotAssignment(layer, slot, int(expert)) for slot, expert in experts if expert >= 0]
        reading = run_in_thread(functools.partial(read_into_cache, list(self._iter_extents(batch))), "verify")
        if not wait([reading], VERIFY_READ_TIMEOUT_S).done:
            raise ConfigError(f"reading {len(batch)} experts from the checkpoint took over {VERIFY_READ_TIMEOUT_S:g} s")
        return self._find_wrong(batch) if batch else []

    def _find_wrong(self, batch: Sequence[SlotAssignment]) -> list[SlotAssignment]:
        expected = self._read(batch)
        actual = _get_expert_params(self._layers[batch[0].layer])  # uncached: the tensors that the layer uses now
        return [target for target in batch if not _bytes_equal(_select_row(actual, target.slot), expected[target])]


def group_by_layer(assignments: Iterable[SlotAssignment]) -> dict[int, list[SlotAssignment]]:
    grouped: dict[int, list[SlotAssignment]] = defaultdict(list)
    for assignment in assignments:
        grouped[assignment.layer].append(assignment)
    return grouped


def _get_expert_params(layer: RoutedExperts) -> dict[str, torch.Tensor]:
    """Return the parameters that vLLM moves with an expert, which have one row per slot.

    Shapes cannot identify them: a router's bias has one value per expert, which may equal the number of slots.
    """
    moved = {weights.data_ptr() for weights in layer.get_expert_weights()}
    return {name: p.data for name, p in layer.named_parameters() if p.numel() and p.data_ptr() in moved}


def _select_row(weights: Weights, row: int) -> dict[str, torch.Tensor]:
    return {name: rows[row] for name, rows in weights.items()}


def _bytes_equal(left: Weights, right: Weights) -> bool:
    """Compare byte for byte, on the device of `right`."""
    return left.keys() == right.keys() and all(
        torch.equal(as_bytes(left[name]).to(weights.device), as_bytes(weights)) for name, weights in right.items()
    )


def _hash_row(weights: Weights, row: int) -> str:
    return _hash_weights(_select_row(weights, row))


def _hash_weights(weights: Weights) -> str:
    digest = hashlib.sha256()
    for name in sorted(weights):
        digest.update(as_bytes(weights[name]).cpu().numpy())
    return digest.hexdigest()
