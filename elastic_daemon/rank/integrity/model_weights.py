"""Finds the tensors that a model computes with, and takes their references as soon as each kind is final.

Parameters are not all of them: CPU kernels keep packed weights in closures or in oneDNN's memory, and models keep
derived weights and rotary caches in buffers and attributes. Scratch memory and counters are kept there too, and would
raise false alarms, so of these only tensors with the name of a constant count.
"""

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from weakref import WeakKeyDictionary

import structlog
import torch
from torch.nn.parameter import is_lazy
from vllm.lora.layers import BaseLayerWithLoRA
from vllm.model_executor.offloader.base import get_offloader
from vllm.model_executor.offloader.prefetch import PrefetchOffloader

from elastic_daemon.rank.experts.slots import ExpertSlots
from elastic_daemon.rank.integrity.known_references import KnownReferences
from elastic_daemon.rank.integrity.references import SlotReferences
from elastic_daemon.rank.integrity.weights import Damage, WeightChecker
from elastic_daemon.rank.lora.manager import ElasticWorkerLoRAManager
from elastic_daemon.vllm_compat.onednn import PackedMatrix, find_packed_matrix, finish_packing, iter_cpu_linear_state

log = structlog.get_logger(__name__)

CONSTANT_NAME = re.compile(
    r"(^|_)(weight|bias|scale|scalar|sinks|cos|sin|freqs?|timescales|normalizer|root_size)($|_)"
    r"|^(W_U?[KV]|pe$|pos_embed$|pos_enc$|positional_embedding$|mask_hidden$)"
)
SCRATCH_NAME = re.compile(r"workspace|scratch|buf(fer)?s?($|_)|scale_cache|_stacked$")  # the last are LoRA slots
PACKED_NAME = "packed_weight"

NamedTensors = Iterator[tuple[str, torch.Tensor]]


def iter_modules(models: Iterable[torch.nn.Module]) -> Iterator[tuple[str, torch.nn.Module]]:
    """Yield the modules of the target model and then of the draft model, each with the prefix of its tensors' names."""
    for index, model in enumerate(models):
        for name, module in model.named_modules(prefix="draft" if index else ""):
            yield name and f"{name}.", module


def iter_loaded_weights(modules: Iterable[tuple[str, torch.nn.Module]]) -> NamedTensors:
    """Yield the tensors that are final once the model is loaded."""
    for prefix, module in modules:
        for name, parameter in module.named_parameters(recurse=False):
            if not SCRATCH_NAME.search(name):
                yield prefix + name, parameter
        for state in iter_cpu_linear_state(module):
            if isinstance(state, torch.Tensor):
                yield prefix + PACKED_NAME, state


def iter_packed_layers(
    modules: Iterable[tuple[str, torch.nn.Module]],
) -> Iterator[tuple[str, torch.nn.Module, PackedMatrix]]:
    """Yield the layers whose weights are in oneDNN's memory, with the name and the content of these weights."""
    for prefix, module in modules:
        if (matrix := find_packed_matrix(module)) is not None:
            yield prefix + PACKED_NAME, module, matrix


def iter_derived_constants(modules: Iterable[tuple[str, torch.nn.Module]]) -> NamedTensors:
    """Yield the constant buffers and attributes. The first step may still create, cast or fill them."""
    for prefix, module in modules:
        for name, value in (module._buffers | vars(module)).items():
            if isinstance(value, torch.Tensor) and CONSTANT_NAME.search(name) and not SCRATCH_NAME.search(name):
                yield prefix + name, value


def iter_lora_slots(modules: Iterable[tuple[str, torch.nn.Module]]) -> NamedTensors:
    """Yield the adapters' weights, which have one row per LoRA slot."""
    for prefix, module in modules:
        if isinstance(module, BaseLayerWithLoRA):
            for name in ("lora_a_stacked", "lora_b_stacked"):
                stacked = vars(module).get(name, ())
                for index, tensor in enumerate([stacked] if isinstance(stacked, torch.Tensor) else stacked):
                    yield f"{prefix}{name}.{index}", tensor


def _iter_prefetch_buffers() -> Iterator[torch.Tensor]:
    """Yield the memory that offloaded layers share. Their parameters point to it, and each step refills it."""
    offloader = get_offloader()
    if isinstance(offloader, PrefetchOffloader) and (pool := offloader.buffer_pool) is not None:
        for info in chain.from_iterable(layer.get_param_infos() for layer in offloader.module_offloaders):
            for slot in range(pool.slot_capacity):
                yield pool.get_buffer(info.name, info.shape, info.stride, info.dtype, slot)


class AdapterReferences(SlotReferences):
    """The references of the LoRA slots. An adapter's are computed once, so that swapping adapters stays as fast."""

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        super().__init__(tensors)
        self._by_adapter: WeakKeyDictionary[object, torch.Tensor] = WeakKeyDictionary()

    def on_activated(self, slot: int, adapter: object) -> None:
        if adapter not in self._by_adapter:
            self._by_adapter[adapter] = self.compute_slot(slot)
        self.values[slot].copy_(self._by_adapter[adapter])


class ModelWeightChecker(WeightChecker):
    """Checks the weights of loaded models. Without `slots`, experts cannot be reloaded, and so count as dense."""

    def __init__(
        self,
        models: Sequence[torch.nn.Module],
        slots: ExpertSlots | None,
        device: torch.device,
        references_file: Path | None = None,
    ) -> None:
        experts = [] if slots is None else slots.get_all_weights()
        super().__init__([weights for _, weights in experts], [name for name, _ in experts])
        self._models, self._device, self._known = models, device, KnownReferences(references_file)
        # A view of a slot changes with the slot.
        self._slot_storages = {part.untyped_storage().data_ptr() for _, weights in experts for part in weights.values()}
        self._covered: set[tuple[int, int]] = set()
        self._packed_layers: set[torch.nn.Module] = set()
        self.unchecked: set[str] = set()  # weights whose memory is out of reach, or shared in turns
        self._add_loaded(list(iter_modules(models)))

    def add_derived_weights(self, lora_manager: ElasticWorkerLoRAManager | None) -> None:
        """Add the tensors that are only final after the warm-up."""
        modules = list(iter_modules(self._models))
        self._add_loaded(modules)
        self._add_new(iter_derived_constants(modules))
        if lora_manager is not None and (stacked := {name: t for name, t in iter_lora_slots(modules) if t.numel()}):
            self.add(adapters := AdapterReferences(stacked))
            lora_manager.observe_activations(adapters.on_activated)
        if self.unchecked:
            log.warning("weights_unchecked", count=len(self.unchecked), first=min(self.unchecked))

    @contextlib.contextmanager
    def proving(self) -> Iterator[None]:
        """Pass the references on to later ranks, unless the self-test fails."""
        with super().proving():
            yield
        self._known.save()

    def find_damage(self, slots: Iterable[tuple[int, int]] | None = None) -> Damage | None:
        if (damage := super().find_damage(slots)) is not None and any(
            name.endswith(PACKED_NAME) for name in damage.tensors
        ):
            self._known.discard()
        return damage

    def _add_loaded(self, modules: Sequence[tuple[str, torch.nn.Module]]) -> None:
        for _, module in modules:
            finish_packing(module)
        self._add_new(iter_loaded_weights(modules))
        for name, layer, matrix in iter_packed_layers(modules):
            if layer not in self._packed_layers:
                self._packed_layers.add(layer)
                self.add_packed(name, matrix, self._known)

    def _add_new(self, tensors: NamedTensors) -> None:
        refilled = {buffer.untyped_storage().data_ptr() for buffer in _iter_prefetch_buffers()}
        for name, tensor in tensors:
            if not _is_plain(tensor) or tensor.untyped_storage().data_ptr() in refilled:
                self.unchecked.add(name)
            elif tensor.device.type == self._device.type:
                key = tensor.data_ptr(), tensor.nbytes  # tied weights have several names
                if key not in self._covered and tensor.untyped_storage().data_ptr() not in self._slot_storages:
                    self._covered.add(key)
                    self.add_dense({name: tensor})


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return False for a tensor that only wraps others, or has no strided memory."""
    wraps = type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    return tensor.layout == torch.strided and not (wraps or tensor.is_quantized or is_lazy(tensor))
