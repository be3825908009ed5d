"""Expert weights of one rank: which slots hold what, loading single slots, and proof of their contents.

Here everything goes through the model's own loading code and vLLM's post-processing: kernels may keep weights in
layouts of their own (packed on CPU, shuffled or rescaled on GPUs). `recipes.py` learns the simple ones, and
`loader_calls.py` what the model's code does for the others.

Scales of activations that all experts of a layer share, found by each rank alone.

A kernel quantizes tokens once, for whichever experts get them, so that one scale has to do for all. Checkpoints have
one for each expert, and the largest is taken. In vLLM each rank looks at its own experts, and all agree in a collective
while they load. Here ranks load at different times. But each one sees the whole checkpoint once.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import hashlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.fused_moe.runner.moe_runner import MoERunner
from vllm.utils.torch_utils import set_default_torch_dtype

from elastic_daemon import patches
from elastic_daemon.checkpoint.expert_copies import HostCopies, as_bytes
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size.safetensors_io import Extent, read_ahead, read_into_cache, uncached_extents
from elastic_daemon.placement import IntArray
from elastic_daemon.rank.distributed.interruptible import run_in_thread
from elastic_daemon.rank.experts.checkpoint import (
    CheckpointExpertReader,
    NamedTensors,
    RawExpert,
    TensorRole,
    split_fused_experts,
)
from elastic_daemon.rank.experts.exchange import describe_exchange_format
from elastic_daemon.vllm_compat.overrides import override_attrs

ActivationScales = Mapping[str, float]
"""What all experts of a layer share, by the name of the parameter."""

SCALE_REDUCERS: Mapping[str, Callable[[Iterable[float]], float]] = {
    "w13_input_scale": max,
    "w2_input_scale": max,
    "w13_input_global_scale": min,  # one that divides
    "w2_input_global_scale": min,
}


@contextlib.contextmanager
def record_activation_scales(layers: Sequence[RoutedExperts]) -> Iterator[list[ActivationScales]]:
    """While the whole checkpoint is loaded: yields what the layers have, once they are."""
    seen: list[dict[str, list[torch.Tensor]]] = [defaultdict(list) for _ in layers]
    found: list[ActivationScales] = []
    with contextlib.ExitStack() as stack:
        for layer, values in zip(layers, seen, strict=True):
            for name, parameter in layer.named_parameters():
                if name in SCALE_REDUCERS:
                    stack.enter_context(_record_loaded_values(parameter, values[name]))
        yield found
    found += [
        {
            name: SCALE_REDUCERS[name](float(one) for value in values for one in value.flatten())
            for name, values in named.items()
            if values
        }
        for named in seen
    ]


def _record_loaded_values(parameter: Any, values: list[torch.Tensor]) -> contextlib.AbstractContextManager[None]:
    loader = parameter.weight_loader

    def load(param: torch.nn.Parameter, loaded_weight: torch.Tensor, *names: Any, **rest: Any) -> Any:
        values.append(loaded_weight)
        return loader(param, loaded_weight, *names, **rest)

    return patches.applied("loading.observe_experts", parameter, weight_loader=load)


@contextlib.contextmanager
def apply_activation_scales(layer: RoutedExperts, scales: ActivationScales) -> Iterator[None]:
    """While a layer that has just been loaded is brought into the layout of its kernel: all its experts have `scales`,
    and vLLM asks no other rank for them."""
    if not scales:
        yield
        return
    for name, value in scales.items():
        layer.get_parameter(name).data.fill_(value)
    with override_attrs(layer.moe_config.moe_parallel_config, enable_eplb=False):
        yield


SCRATCH_BYTES = 256 << 20
"""Of experts that are read from the checkpoint at once: weights and KV cache leave little of a GPU."""

VERIFY_READ_TIMEOUT_S = 20.0
"""For so many, while clients are served."""

T = TypeVar("T")

ScratchLoadFn = Callable[[RoutedExperts, Mapping[int, int]], None]
"""Has experts loaded into a scratch layer, each into the row that is given for it."""


@dataclass(frozen=True)
class SlotAssignment:
    """Expert `expert` belongs into slot `slot` of MoE layer `layer` (an index among the MoE layers)."""

    layer: int
    slot: int
    expert: int


@contextlib.contextmanager
def redirect_expert_loads(
    layers: Sequence[RoutedExperts],
    slot_maps: Sequence[Mapping[int, int]],
    on_expert: Callable[[int, int], None] = lambda _layer, _expert: None,
) -> Iterator[None]:
    """Let vLLM's weight loaders put logical expert e of layer i into slot `slots_of[i][e]`, and skip all others.

    The loaders ask their layer where a physical expert lives, and the first ids are the logical ones: answering from
    our own table gives any placement, a different one in each layer, whatever the model's checkpoint looks like.
    `met(i, e)` is called each time.
    """
    with contextlib.ExitStack() as stack:
        for index, (layer, slots) in enumerate(zip(layers, slot_maps, strict=True)):
            stack.enter_context(_redirect_layer_loads(layer, slots, functools.partial(on_expert, index)))
        yield


@contextlib.contextmanager
def _redirect_layer_loads(
    layer: RoutedExperts, slots: Mapping[int, int], on_expert: Callable[[int], None]
) -> Iterator[None]:
    experts = layer.moe_config.num_logical_experts

    def slot_of(expert: int) -> int:
        if expert >= experts:
            return -1
        on_expert(expert)
        return slots.get(expert, -1)

    # Code that asks for vLLM's own map wants to pick experts by it, from a tensor with all of them.
    own_map = layer._buffers["_expert_map"]
    layer._buffers["_expert_map"] = None
    try:
        with contextlib.ExitStack() as stack:
            stack.enter_context(
                patches.applied("loading.expert_slots", layer, _map_global_expert_id_to_local_expert_id=slot_of)
            )
            for parameter in (p for p in layer.parameters() if "weight_loader" in vars(p)):
                loader = parameter.weight_loader  # some code asks a loader what it can do, by its attributes
                load = functools.update_wrapper(functools.partial(_load_per_expert, loader, experts), loader)
                stack.enter_context(patches.applied("loading.expert_slots", parameter, weight_loader=load))
            yield
    finally:
        layer._buffers["_expert_map"] = own_map


def _load_per_expert(
    loader: Callable[..., Any],
    num_experts: int,
    param: torch.nn.Parameter,
    loaded_weight: torch.Tensor,
    *names: Any,
    expert_id: int | None = None,
    **rest: Any,
) -> Any:
    """A loader that is given a tensor with all experts would put them side by side, from slot 0 on."""
    if expert_id is None:
        return loader(param, loaded_weight, *names, **rest)
    if loaded_weight.dim() == param.dim() == 3 and len(loaded_weight) == num_experts:
        return [loader(param, one, *names, expert_id=expert, **rest) for expert, one in enumerate(loaded_weight)][-1]
    return loader(param, loaded_weight, *names, expert_id=expert_id, **rest)


def invert_expert_map(expert_map: IntArray) -> list[Mapping[int, int]]:
    """Per layer: expert -> slot, from a column [layers, S]."""
    return [{int(expert): slot for slot, expert in enumerate(row) if expert >= 0} for row in expert_map]


def _make_scratch_layer(layer: RoutedExperts, initial_config: FusedMoEConfig, slots: int) -> RoutedExperts:
    """A layer like `layer` with `slots` empty expert slots of its own and nothing shared that loading would change."""
    own = {weights.data_ptr() for weights in _get_expert_params(layer).values()}  # some have two names
    shared = {name: p for name, p in layer._parameters.items() if p is None or p.data_ptr() not in own}
    scratch = copy.copy(layer)
    scratch.__dict__ = {**layer.__dict__, "_parameters": shared, "_buffers": dict(layer._buffers), "_modules": {}}
    scratch._buffers["_expert_map"] = None  # it is of the layer's slots, and some kernels hold it against these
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
    """Where an expert layer belongs: to `model`, whose code loads its weights from `checkpoint`.

    `index`: its number among the expert layers there. `scales`: what all its experts share. `made`: for the
    group of the start. For another one vLLM may choose another kernel, with another layout of weights.
    """

    model: torch.nn.Module
    dtype: torch.dtype
    checkpoint: CheckpointExpertReader
    index: int
    scales: ActivationScales
    initial_config: FusedMoEConfig


class ExpertSlots:
    """The expert slots of this rank, in all its models. Needs the current vLLM config to be set while it loads."""

    def __init__(self) -> None:
        self._runners: list[MoERunner] = []
        self._layers: list[RoutedExperts] = []
        self._sources: list[LayerSource] = []
        self.on_progress: Callable[[], None] = lambda: None
        """Called whenever a load gets on."""
        # A recovery asks twice for each expert, and its readers wait for the GIL meanwhile.
        self._cached_params = functools.cache(lambda layer: _get_expert_params(self._layers[layer]))

    def add_model(
        self,
        model: torch.nn.Module,
        runners: Sequence[MoERunner],
        dtype: torch.dtype,
        checkpoint: CheckpointExpertReader,
        scales: Sequence[ActivationScales],
    ) -> None:
        """The expert layers of one more model; they come after those that are there. `scales`: of each layer."""
        self._runners += runners
        self._layers += [runner.routed_experts for runner in runners]
        self._sources += [
            LayerSource(model, dtype, checkpoint, index, own, runners[index].routed_experts.moe_config)
            for index, own in enumerate(scales)
        ]

    def load(self, contents: Iterable[SlotAssignment], written: dict[SlotAssignment, int] | None = None) -> int:
        """Fill slots from the checkpoint. Returns the bytes written, which `written` gets for each as it goes.

        A slot is written only after its expert was read and processed: a failure leaves each slot whole.
        """
        layers = group_by_layer(contents)
        for wanted in layers.values():
            read_ahead(
                self.with_progress(uncached_extents(extent for one in wanted for extent in self.locate(one).values()))
            )
        written = {} if written is None else written
        for index, some in self.with_progress(self._batches(layers)):
            written |= self._load_batch(index, some)
        return sum(written[content] for wanted in layers.values() for content in wanted)

    def with_progress(self, parts: Iterable[T]) -> Iterator[T]:
        """Those of a load. To come to one is progress."""
        for part in parts:
            self.on_progress()
            yield part

    def _load_batch(self, index: int, contents: Sequence[SlotAssignment]) -> dict[SlotAssignment, int]:
        rows, processed = self._read_from_checkpoint(index, contents)
        return {content: self.fill(content, _select_row(processed, rows[content.expert])) for content in contents}

    def _batches(
        self, layers: Mapping[int, Sequence[SlotAssignment]]
    ) -> Iterator[tuple[int, Sequence[SlotAssignment]]]:
        """Each with the number of its layer."""
        size = self._batch_size
        for index, contents in layers.items():
            for first in range(0, len(contents), size):
                yield index, contents[first : first + size]

    @property
    def _batch_size(self) -> int:
        return max(1, SCRATCH_BYTES // self.expert_bytes)

    def locate(self, content: SlotAssignment) -> dict[TensorRole, Extent]:
        """In the checkpoint."""
        home = self._sources[content.layer]
        return home.checkpoint.locate(home.index, content.expert)

    def map_expert(self, content: SlotAssignment) -> tuple[dict[str, torch.Tensor], RawExpert]:
        """As `CheckpointExperts.mapped`."""
        home = self._sources[content.layer]
        return home.checkpoint.map_expert(home.index, content.expert)

    def build_with_loader(
        self, load: ScratchLoadFn, contents: Sequence[SlotAssignment]
    ) -> dict[SlotAssignment, dict[str, torch.Tensor]]:
        """What belongs into these slots of one layer, if `load` takes the place of the model's code."""
        rows = _assign_scratch_rows(contents)
        processed = self._to_kernel_layout(contents[0].layer, rows, load)
        return {content: _select_row(processed, rows[content.expert]) for content in contents}

    def load_by_model(self, index: int, tensors: NamedTensors, scratch: RoutedExperts, rows: Mapping[int, int]) -> None:
        """The model's own code as a `ScratchLoadFn` of the layer `index`."""
        runner, model = self._runners[index], self._sources[index].model
        # The runner is where that code will look for the parameters.
        with override_attrs(runner, routed_experts=scratch), redirect_expert_loads([scratch], [rows]):
            model.load_weights(split_fused_experts(model, tensors))

    def build_from_bytes(self, content: SlotAssignment, stored: RawExpert) -> dict[str, torch.Tensor]:
        """What `load` would put into the slot if the checkpoint had these bytes of the expert."""
        home = self._sources[content.layer]
        tensors = home.checkpoint.substitute_bytes(home.index, content.expert, stored)
        return _select_row(self._process_tensors(content.layer, {content.expert: 0}, tensors), 0)

    def read_host_copy(self, content: SlotAssignment, copies: HostCopies) -> dict[str, torch.Tensor]:
        """The weights that belong into a slot, as `HostCopies.read` has them. For any thread."""
        return copies.read(content.layer, content.expert, self.get_slot_weights(content.layer, content.slot))

    def fill(self, content: SlotAssignment, weights: Mapping[str, torch.Tensor]) -> int:
        """Put weights in kernel layout into a slot. Returns the bytes written."""
        live = self.get_slot_weights(content.layer, content.slot)
        for name, parameter in live.items():
            parameter.copy_(weights[name])
        return sum(parameter.nbytes for parameter in live.values())

    @property
    def expert_bytes(self) -> int:
        """Of the largest expert."""
        return max(map(self.get_expert_bytes, range(len(self._layers))))

    def get_expert_bytes(self, layer: int) -> int:
        """Of one of its experts."""
        return sum(weights.nbytes for weights in self.get_slot_weights(layer, 0).values())

    @property
    def device(self) -> torch.device:
        return next(self._layers[0].parameters()).device

    def copy_to_host(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        """A copy in host memory of all weights of the expert in a slot, in kernel layout."""
        return {name: weights.to("cpu", copy=True) for name, weights in self.get_slot_weights(layer, slot).items()}

    def clone_slot(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        """The same on the device, which may not have copied them yet."""
        return {name: weights.clone() for name, weights in self.get_slot_weights(layer, slot).items()}

    def copy_slot(self, layer: int, source: int, target: int) -> None:
        """Put the expert of one slot into another one, as it would come from a peer."""
        for weights in self._layers[layer].get_expert_weights():
            weights[target].copy_(weights[source])

    def clear(self, content: SlotAssignment) -> None:
        for weights in self.get_slot_weights(content.layer, content.slot).values():
            weights.zero_()

    def slot_equals(self, content: SlotAssignment, weights: Mapping[str, torch.Tensor]) -> bool:
        """Whether a slot has exactly these weights."""
        return _bytes_equal(self.get_slot_weights(content.layer, content.slot), weights)

    def get_layer_kind(self, layer: int) -> tuple[object, ...]:
        """The same for layers that treat their experts alike."""
        weights = [(name, part.dtype, part.shape) for name, part in _get_expert_params(self._layers[layer]).items()]
        return type(self._layers[layer].quant_method), type(self._sources[layer].model), *weights

    def get_representative_layers(self) -> list[int]:
        """The numbers of these layers."""
        firsts: dict[object, int] = {}
        for index in range(len(self._layers)):
            firsts.setdefault(self.get_layer_kind(index), index)
        return list(firsts.values())

    def get_layout(self, *, include_weights: bool = True) -> Layout:
        """All that ranks need to have in common: how they exchange tokens, and how experts lie if these are `moving`.

        Its words name all that its digest is of, so that those of two ranks show what differs."""
        exchanges = [describe_exchange_format(layer) for layer in self._layers]
        weights = [f"weights in layout {self._weights_digest()}"] if include_weights else []
        digest = hashlib.sha256(repr((exchanges, weights)).encode())
        kernels = [layer.quant_method.moe_kernel.fused_experts for layer in self._layers]
        names = " and ".join(dict.fromkeys(type(kernel).__name__ for kernel in kernels))
        device = torch.cuda.get_device_name(self.device) if self.device.type == "cuda" else self.device.type
        traits = ", ".join([*dict.fromkeys(exchanges), *weights])
        return Layout(digest.hexdigest(), f"{names} on {device} ({traits})")

    def _weights_digest(self) -> str:
        """By what loading makes of the first expert, in one layer of each kind. vLLM chooses kernels by the device, by
        what is installed, and by the group, and many have the same shapes with their numbers in another order."""
        digest = hashlib.sha256()
        for index in self.get_representative_layers():
            parts = [
                (name, part.dtype, part.shape, part.stride()) for name, part in self.get_slot_weights(index, 0).items()
            ]
            _, fresh = self._read_from_checkpoint(index, [SlotAssignment(index, 0, 0)])
            digest.update(repr((index, parts, _hash_row(fresh, 0))).encode())
        return digest.hexdigest()[:16]

    def get_slot_weights(self, layer: int, slot: int) -> dict[str, torch.Tensor]:
        """The weights in a slot themselves. For any thread."""
        return _select_row(self._cached_params(layer), slot)

    def hash_slots(self) -> list[list[str]]:
        """One digest per layer and slot over all weights of the expert in it, in kernel layout."""
        return [
            [_hash_row(_get_expert_params(layer), slot) for slot in range(layer.local_num_experts)]
            for layer in self._layers
        ]

    def find_wrong_slots(self, expert_map: IntArray) -> list[SlotAssignment]:
        """Slots whose bytes differ from a fresh load of the expert that `column` [layers, S] says they hold."""
        layers = {
            index: [SlotAssignment(index, slot, int(e)) for slot, e in enumerate(expert_map[index]) if e >= 0]
            for index in range(len(self._layers))
        }
        return [content for index, some in self._batches(layers) for content in self._find_wrong_in_batch(index, some)]

    def find_wrong_slots_in_piece(self, expert_map: IntArray, piece: int) -> list[SlotAssignment] | None:
        """The same of as many slots of one layer as are read at once. None behind the last piece.

        Raises ConfigError if the storage does not answer: all ranks wait for this one meanwhile.
        """
        size = self._batch_size
        layer, part = divmod(piece, math.ceil(expert_map.shape[1] / size))
        if layer >= len(expert_map):
            return None
        held = enumerate(expert_map[layer, part * size : (part + 1) * size], part * size)
        contents = [SlotAssignment(layer, slot, int(expert)) for slot, expert in held if expert >= 0]
        extents = [extent for content in contents for extent in self.locate(content).values()]
        if not wait([run_in_thread(functools.partial(read_into_cache, extents), "verify")], VERIFY_READ_TIMEOUT_S).done:
            raise ConfigError(
                f"the storage of the checkpoint has not given {len(contents)} experts in {VERIFY_READ_TIMEOUT_S:g} s"
            )
        return self._find_wrong_in_batch(layer, contents) if contents else []

    def _find_wrong_in_batch(self, index: int, contents: Sequence[SlotAssignment]) -> list[SlotAssignment]:
        rows, canonical = self._read_from_checkpoint(index, contents)
        held = _get_expert_params(self._layers[index])  # not the cached ones: what the layer computes with now
        return [
            c for c in contents if not _bytes_equal(_select_row(held, c.slot), _select_row(canonical, rows[c.expert]))
        ]

    def _read_from_checkpoint(
        self, index: int, contents: Iterable[SlotAssignment]
    ) -> tuple[dict[int, int], dict[str, torch.Tensor]]:
        """The experts of `contents`, all of one layer, read from the checkpoint and in kernel layout.

        Returns expert -> row, and name -> weights [rows, ...].
        """
        rows, home = _assign_scratch_rows(contents), self._sources[index]
        return rows, self._process_tensors(index, rows, home.checkpoint.iter_tensors(home.index, rows))

    def _process_tensors(self, index: int, rows: Mapping[int, int], tensors: NamedTensors) -> dict[str, torch.Tensor]:
        return self._to_kernel_layout(index, rows, functools.partial(self.load_by_model, index, tensors))

    def _to_kernel_layout(self, index: int, rows: Mapping[int, int], load: ScratchLoadFn) -> dict[str, torch.Tensor]:
        layer, home = self._layers[index], self._sources[index]
        with set_default_torch_dtype(home.dtype), next(layer.parameters()).device:
            scratch = _make_scratch_layer(layer, home.initial_config, len(rows))
            load(scratch, rows)
            with apply_activation_scales(scratch, home.scales):
                scratch.quant_method.process_weights_after_loading(scratch)
        processed = _get_expert_params(scratch)
        # Its parameters refer to it by their loaders. Until Python found that cycle, it would fill the device.
        vars(scratch).clear()
        if foreign := self._cached_params(index).keys() - processed.keys():
            raise ConfigError(
                f"{layer.layer_name}: the model's code adds {min(foreign)} to each expert, and loads it in a way of "
                "its own: that of a lost expert could not be loaded again"
            )
        return processed


def _assign_scratch_rows(contents: Iterable[SlotAssignment]) -> dict[int, int]:
    """Of a scratch layer, by expert. Balancing can give a rank two copies of one, which is read once."""
    return {expert: row for row, expert in enumerate(dict.fromkeys(content.expert for content in contents))}


def group_by_layer(contents: Iterable[SlotAssignment]) -> dict[int, list[SlotAssignment]]:
    grouped: dict[int, list[SlotAssignment]] = defaultdict(list)
    for content in contents:
        grouped[content.layer].append(content)
    return grouped


def _get_expert_params(layer: RoutedExperts) -> dict[str, torch.Tensor]:
    """Parameters with a row for each slot: those that vLLM itself moves with an expert.

    Their shape does not tell: the bias of a router has a number for each expert, and may be as long as there are slots.
    """
    moved = {weights.data_ptr() for weights in layer.get_expert_weights()}
    return {name: p.data for name, p in layer.named_parameters() if p.numel() and p.data_ptr() in moved}


def _select_row(weights: Mapping[str, torch.Tensor], row: int) -> dict[str, torch.Tensor]:
    return {name: rows[row] for name, rows in weights.items()}


def _bytes_equal(one: Mapping[str, torch.Tensor], other: Mapping[str, torch.Tensor]) -> bool:
    """Byte for byte, on the device of the other."""
    return one.keys() == other.keys() and all(
        torch.equal(as_bytes(one[name]).to(weights.device), as_bytes(weights)) for name, weights in other.items()
    )


def _hash_row(weights: Mapping[str, torch.Tensor], row: int) -> str:
    digest = hashlib.sha256()
    for name in sorted(weights):
        digest.update(as_bytes(weights[name][row]).cpu().numpy())  # a scale may be a single number
    return digest.hexdigest()
