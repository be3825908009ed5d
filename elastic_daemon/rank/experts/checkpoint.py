"""Where in a checkpoint each expert is, and how single experts are read from there.

Published checkpoints name and lay out experts in many ways: tensors of their own, or one tensor with all of a layer;
names that the model's code maps to others. So nothing here knows a name. While vLLM loads the whole model, it asks for
the slot of each expert that it comes across; which tensor it has in hand then is written down. To load one expert
later, the model's own code is given these tensors again.
"""

from __future__ import annotations

import functools
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from vllm.config import ModelConfig
from vllm.config.load import LoadConfig

from elastic_daemon.checkpoint.expert_copies import as_bytes
from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size.safetensors_io import Extent, read_safetensors_header, require_readable
from elastic_daemon.vllm_compat.checkpoint.completeness import find_weights
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointChangedError
from elastic_daemon.vllm_compat.rank_plan import verify_checkpoint_file

NamedTensors = Iterable[tuple[str, torch.Tensor]]
"""Names of tensors as they stand in the checkpoint, with the tensors."""

_NUMBER = re.compile(r"\b\d+\b")


class TensorRole(NamedTuple):
    """What the tensors have in common that are the same part of different experts.

    `name`: without the numbers of layer and expert. `nth`: tells those of one expert apart that differ only by numbers.
    """

    name: str
    nth: int
    dtype: str
    shape: tuple[int, ...]


RawExpert = Mapping[TensorRole, torch.Tensor]
"""The bytes that a checkpoint has of an expert."""


def split_fused_experts(model: torch.nn.Module, weights: NamedTensors) -> NamedTensors:
    """`weights`, as the code of `model` can put them into single slots.

    Some of it copies a tensor with all experts as a whole, but takes each expert by itself, too, as `experts.ID.NAME`.
    """
    return _iter_expert_tensors(weights) if _takes_single_experts(model) else weights


@functools.cache  # a repair asks for each layer, and a rank keeps its models for life
def _takes_single_experts(model: torch.nn.Module) -> bool:
    return any(hasattr(module, "_try_load_streamed_expert") for module in model.modules())


def _iter_expert_tensors(weights: NamedTensors) -> Iterator[tuple[str, torch.Tensor]]:
    for name, tensor in weights:
        layer, together, kind = name.partition(".experts.")
        if not together or kind.partition(".")[0].isdigit():
            yield name, tensor
            continue
        for expert, own in enumerate(tensor):
            yield f"{layer}{together}{expert}.{kind}", own


class ExpertTensorIndex:
    """The names of the tensors that hold an expert: `ExpertSources[layer, expert]`."""

    def __init__(self, on_read: Callable[[], None] = lambda: None) -> None:
        """`on_read`: called for each tensor that comes from the checkpoint."""
        self._on_read = on_read
        # Dictionaries for their order: a tensor is met once for each part of an expert that it holds.
        self._names: dict[tuple[int, int], dict[str, None]] = defaultdict(dict)
        self._current_name = ""

    def track(self, weights: NamedTensors) -> Iterator[tuple[str, torch.Tensor]]:
        """`weights`, as they come: the one that was handed on last is the one that is being loaded."""
        for name, tensor in weights:
            self._current_name = name
            self._on_read()
            yield name, tensor

    def record(self, layer: int, expert: int) -> None:
        """The tensor that is being loaded holds some of this expert."""
        self._names[layer, expert][self._current_name] = None

    def __getitem__(self, where: tuple[int, int]) -> tuple[str, ...]:
        return tuple(self._names.get(where, ()))

    def count_experts_per_tensor(self) -> Counter[str]:
        """How many experts each tensor holds."""
        return Counter(name for names in self._names.values() for name in names)

    def check_complete(self, layer_names: Sequence[str], num_experts: int) -> None:
        """Raises ConfigError unless each expert of each layer has been met, in as many tensors as its neighbours."""
        for layer, name in enumerate(layer_names):
            tensors = [len(self[layer, expert]) for expert in range(num_experts)]
            most = max(tensors)
            if not most:
                raise ConfigError(
                    f"the model's code loads the experts of {name} in a way of its own: a lost one could not be loaded "
                    "again"
                )
            if lacking := [expert for expert, found in enumerate(tensors) if found < most]:
                raise ConfigError(
                    f"the checkpoint lacks tensors of {len(lacking)} experts of {name}, the first is {lacking[0]} with "
                    f"{tensors[lacking[0]]} of {most}: a file of it is missing or cut off"
                )


class CheckpointExpertReader:
    """Reads the tensors of single experts from a checkpoint; of a tensor with many, only what is looked at."""

    def __init__(self, model_config: ModelConfig, load_config: LoadConfig, index: ExpertTensorIndex) -> None:
        _, files = find_weights(model_config.model, model_config.revision, load_config)
        if not files:
            raise ConfigError(f"{model_config.model}: repairing experts needs a checkpoint in safetensors format")
        self._index = index
        self._tensor_info = {name: tensor for path in files for name, tensor in read_safetensors_header(path).items()}
        self._experts_per_tensor = index.count_experts_per_tensor()

    def locate(self, layer: int, expert: int) -> dict[TensorRole, Extent]:
        """In a tensor with all experts it is taken to be a row, which is a guess."""
        return {
            role: self._tensor_info[name].extent.part(
                expert % self._experts_per_tensor[name], self._experts_per_tensor[name]
            )
            for name, role in self._get_roles(layer, expert).items()
        }

    def _get_roles(self, layer: int, expert: int) -> dict[str, TensorRole]:
        roles: dict[str, TensorRole] = {}
        for name in sorted(self._index[layer, expert]):
            plain, stored = _NUMBER.sub("", name), self._tensor_info[name]
            roles[name] = TensorRole(
                plain, sum(role.name == plain for role in roles.values()), stored.dtype, stored.shape
            )
        return roles

    def map_expert(self, layer: int, expert: int) -> tuple[dict[str, torch.Tensor], RawExpert]:
        """The `tensors` of an expert, and in the same memory what `where` takes for its bytes."""
        tensors = dict(self.iter_tensors(layer, [expert]))
        rows = {name: as_bytes(tensor).tensor_split(self._experts_per_tensor[name]) for name, tensor in tensors.items()}
        return tensors, {
            role: rows[name][expert % len(rows[name])] for name, role in self._get_roles(layer, expert).items()
        }

    def substitute_bytes(self, layer: int, expert: int, content: RawExpert) -> NamedTensors:
        """The `tensors` of an expert, if it had other bytes. Raises RuntimeError where it is no row of a shared one."""
        roles = self._get_roles(layer, expert)
        for name, tensor in self.iter_tensors(layer, [expert]):
            own = tensor.shape if self._experts_per_tensor[name] == 1 else tensor.shape[1:]
            yield (
                name,
                content[roles[name]].to(tensor.device, copy=True).view(tensor.dtype).view(own).expand(tensor.shape),
            )

    def iter_tensors(self, layer: int, experts: Iterable[int]) -> Iterator[tuple[str, torch.Tensor]]:
        """What the model's `load_weights` needs for these experts of a layer.

        Needs the current vLLM config to be set. Raises CheckpointChanged.
        """
        experts = list(experts)
        extents = [extent for expert in experts for extent in self.locate(layer, expert).values()]
        names = dict.fromkeys(name for expert in experts for name in self._index[layer, expert])
        by_file: dict[str, list[str]] = defaultdict(list)
        for name in names:
            by_file[self._tensor_info[name].extent.path].append(name)
        for path, wanted in by_file.items():
            verify_checkpoint_file(path)
            try:
                require_readable(path, (extent for extent in extents if extent.path == path))
                with safe_open(path, framework="pt") as tensors:
                    for name in wanted:
                        yield name, tensors.get_tensor(name)
            except (OSError, SafetensorError, RuntimeError) as error:  # the last is torch's, which opens it once more
                raise CheckpointChangedError(f"the checkpoint cannot be read: {path}: {error}") from error
            verify_checkpoint_file(path)  # it may have been replaced while it was read
