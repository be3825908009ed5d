"""Finds and reads single experts in a checkpoint.

Checkpoints name and lay out experts in many ways, per expert or fused per layer, so this module knows no tensor names.
During the initial load, vLLM looks up the slot of each expert that it encounters, and the tensor being loaded at that
moment is recorded. To reload one expert later, those tensors are passed to the model's `load_weights` again.
"""

import functools
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from vllm.config import ModelConfig
from vllm.config.load import LoadConfig

from elastic_daemon.checkpoint.safetensors_io import Extent, read_safetensors_header, require_readable
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.expert_copies.files import as_bytes
from elastic_daemon.rank.loaded_checkpoint import verify_checkpoint_file
from elastic_daemon.vllm_compat.checkpoint.completeness import find_weights
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError

NamedTensors = Iterable[tuple[str, torch.Tensor]]  # with their names in the checkpoint

_NUMBER = re.compile(r"\b\d+\b")


class TensorRole(NamedTuple):
    """Identifies a part of an expert, such as its up projection, across experts and layers."""

    name: str  # without the layer and expert numbers
    nth: int  # distinguishes an expert's tensors whose names differ only in numbers
    dtype: str
    shape: tuple[int, ...]


RawExpert = Mapping[TensorRole, torch.Tensor]  # an expert's bytes as stored in the checkpoint


def split_fused_experts(model: torch.nn.Module, weights: NamedTensors) -> NamedTensors:
    """Split fused tensors into `experts.ID.NAME` for models that accept those but would copy a fused tensor whole."""
    return _iter_expert_tensors(weights) if _takes_single_experts(model) else weights


@functools.cache  # a repair calls this for every layer, and a rank never drops a model
def _takes_single_experts(model: torch.nn.Module) -> bool:
    return any(hasattr(module, "_try_load_streamed_expert") for module in model.modules())


def _iter_expert_tensors(weights: NamedTensors) -> Iterator[tuple[str, torch.Tensor]]:
    for name, tensor in weights:
        layer, separator, kind = name.partition(".experts.")
        if not separator or kind.partition(".")[0].isdigit():
            yield name, tensor
        else:
            yield from ((f"{layer}.experts.{expert}.{kind}", row) for expert, row in enumerate(tensor))


class ExpertTensorIndex:
    """Maps (layer, expert) to the names of the checkpoint tensors that hold the expert."""

    def __init__(self, on_read: Callable[[], None] = lambda: None) -> None:
        self._on_read = on_read
        # Ordered sets: a tensor is recorded once for each part of an expert that it holds.
        self._names: dict[tuple[int, int], dict[str, None]] = defaultdict(dict)
        self._current_name = ""
        self._bytes: dict[str, int] = {}

    def track(self, weights: NamedTensors) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield `weights`, remembering which tensor is being loaded, and call `on_read` for each."""
        for name, tensor in weights:
            self._current_name, self._bytes[name] = name, tensor.nbytes
            self._on_read()
            yield name, tensor

    def record(self, layer: int, expert: int) -> None:
        """Record that the tensor being loaded holds a part of this expert."""
        self._names[layer, expert][self._current_name] = None

    def __getitem__(self, key: tuple[int, int]) -> tuple[str, ...]:
        return tuple(self._names.get(key, ()))

    def count_experts_per_tensor(self) -> Counter[str]:
        return Counter(name for names in self._names.values() for name in names)

    def count_read_bytes(self, expert_map: IntArray) -> int:
        """Return the size of all but the experts that `expert_map` lacks. Tensors are mapped, so those stay unread."""
        counts, held = self.count_experts_per_tensor(), [set(row) for row in expert_map.tolist()]
        skipped = (names for (layer, expert), names in self._names.items() if expert not in held[layer])
        return sum(self._bytes.values()) - sum(self._bytes[name] // counts[name] for names in skipped for name in names)

    def check_complete(self, layer_names: Sequence[str], num_experts: int) -> None:
        """Raise ConfigError unless all experts of each layer were recorded with the same number of tensors."""
        for layer, name in enumerate(layer_names):
            counts = [len(self[layer, expert]) for expert in range(num_experts)]
            if not (expected := max(counts)):
                raise ConfigError(f"{name}: the model has a custom expert loader, so a lost expert cannot be reloaded")
            if incomplete := [expert for expert, count in enumerate(counts) if count < expected]:
                raise ConfigError(
                    f"the checkpoint lacks tensors of {len(incomplete)} experts of {name} (expert {incomplete[0]} has "
                    f"{counts[incomplete[0]]} of {expected}): a file is missing or truncated"
                )


class CheckpointExpertReader:
    """Reads single experts from a checkpoint. Fused tensors are memory-mapped, so only the rows in use are read."""

    def __init__(self, model_config: ModelConfig, load_config: LoadConfig, index: ExpertTensorIndex) -> None:
        _, files = find_weights(model_config.model, model_config.revision, load_config)
        if not files:
            raise ConfigError(f"{model_config.model}: reloading experts requires a checkpoint in safetensors format")
        self._index = index
        self._tensor_info = {name: tensor for path in files for name, tensor in read_safetensors_header(path).items()}
        self._experts_per_tensor = index.count_experts_per_tensor()

    def locate(self, layer: int, expert: int) -> dict[TensorRole, Extent]:
        """Return the expert's extents. In a fused tensor it is assumed to be one row, which callers must verify."""
        counts = self._experts_per_tensor
        return {
            role: self._tensor_info[name].extent.part(expert % counts[name], counts[name])
            for name, role in self._get_roles(layer, expert).items()
        }

    def _get_roles(self, layer: int, expert: int) -> dict[str, TensorRole]:
        roles: dict[str, TensorRole] = {}
        for name in sorted(self._index[layer, expert]):
            stem, info = _NUMBER.sub("", name), self._tensor_info[name]
            roles[name] = TensorRole(stem, sum(role.name == stem for role in roles.values()), info.dtype, info.shape)
        return roles

    def map_expert(self, layer: int, expert: int) -> tuple[dict[str, torch.Tensor], RawExpert]:
        """Return the expert's tensors, and views into them of the bytes that `locate` points to."""
        tensors, roles = dict(self.iter_tensors(layer, [expert])), self._get_roles(layer, expert)
        rows = {name: as_bytes(tensor).tensor_split(self._experts_per_tensor[name]) for name, tensor in tensors.items()}
        return tensors, {role: rows[name][expert % len(rows[name])] for name, role in roles.items()}

    def substitute_bytes(self, layer: int, expert: int, raw: RawExpert) -> NamedTensors:
        """Yield the expert's tensors with `raw` as their content. Raises RuntimeError if the shapes do not fit."""
        roles = self._get_roles(layer, expert)
        for name, tensor in self.iter_tensors(layer, [expert]):
            shape = tensor.shape if self._experts_per_tensor[name] == 1 else tensor.shape[1:]
            content = raw[roles[name]].to(tensor.device, copy=True)
            yield name, content.view(tensor.dtype).view(shape).expand(tensor.shape)

    def iter_tensors(self, layer: int, experts: Iterable[int]) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the tensors that `load_weights` needs for these experts of a layer.

        Requires the current vLLM config to be set. Raises CheckpointChangedError.
        """
        experts = list(experts)
        extents = [extent for expert in experts for extent in self.locate(layer, expert).values()]
        by_file: dict[str, list[str]] = defaultdict(list)
        for name in dict.fromkeys(name for expert in experts for name in self._index[layer, expert]):
            by_file[self._tensor_info[name].extent.path].append(name)
        for path, names in by_file.items():
            verify_checkpoint_file(path)
            try:
                require_readable(path, (extent for extent in extents if extent.path == path))
                with safe_open(path, framework="pt") as tensors:
                    for name in names:
                        yield name, tensors.get_tensor(name)
            except (OSError, SafetensorError, RuntimeError) as error:  # RuntimeError: torch opens the file again
                raise CheckpointChangedError(f"the checkpoint cannot be read: {path}: {error}") from error
            verify_checkpoint_file(path)  # it may have been replaced while it was read
