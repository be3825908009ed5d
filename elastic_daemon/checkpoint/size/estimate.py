"""Determines a model's expert and non-expert sizes from config.json and the safetensors headers."""

import json
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from elastic_daemon.checkpoint.safetensors_io import read_safetensors_header
from elastic_daemon.checkpoint.size.config_fields import (
    NESTED_CONFIG_KEYS,
    NUM_EXPERTS_KEYS,
    THINKER,
    expert_size_keys,
    matrices_per_expert,
    moe_layers,
    normalize_config,
)
from elastic_daemon.checkpoint.size.quantization import UnknownWeightFormat
from elastic_daemon.checkpoint.size.weight_bytes import expert_bytes_per_weight, non_expert_bytes
from elastic_daemon.controller.placement import PlacementError
from elastic_daemon.errors import ConfigError

QUANTIZATION_FILE: Final = "hf_quant_config.json"
"""ModelOpt checkpoints describe their quantization here if config.json does not."""

INDEX_FILE: Final = "model.safetensors.index.json"
MISTRAL_INDEX_FILE: Final = "consolidated.safetensors.index.json"

SHARD_FILE_PATTERN = re.compile(r"(.*)-\d+-of-(\d+)\.safetensors$")
LAYER_PATTERN = re.compile(r"(?:^|\.)layers\.(\d+)\.")
MTP_PATTERN = re.compile(r"(?:^|\.)mtp\.")
"""Matches multi-token prediction layers in checkpoints that do not number them after the regular layers."""
MTP_COUNT_KEYS: Final = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_modules")


class TensorSize(NamedTuple):
    name: str
    shape: Sequence[int]
    size: int


@dataclass(frozen=True)
class ModelSize:
    """The sizes that determine a rank's weight memory. Raises PlacementError if one is not positive.

    `layers` counts MoE layers, `expert_bytes` is one expert in one layer, and `other_bytes` is what every rank holds.
    """

    experts: int
    layers: int
    expert_bytes: float
    other_bytes: float

    def __post_init__(self) -> None:
        if not (self.experts > 0 and self.layers > 0 and self.expert_bytes > 0 and self.other_bytes >= 0):
            raise PlacementError(f"model sizes must be positive, got {self}")

    def bytes_with(self, slots: int) -> float:
        """Return the weight bytes of a rank with `slots` experts per layer."""
        return self.other_bytes + self.layers * slots * self.expert_bytes


def read_model_size(
    directory: Path,
    expert_bytes: float | None = None,
    other_bytes: float | None = None,
    overrides: Mapping[str, Any] | None = None,
    tensors: Iterable[TensorSize] | None = None,
) -> ModelSize:
    """Return the size of the model in `directory`. Given byte counts take precedence; `overrides` is `--hf-overrides`.

    The stored size of `tensors`, by default those in `directory`, counts, so pass the byte counts if loading converts
    the dtype. Without any, sizes are computed from config.json where that is reliable.

    Raises:
        ConfigError: config.json is missing or has no experts, or a size can be neither read nor computed.
    """
    config = load_text_config(directory, overrides)
    experts = next((config[name] for name in NUM_EXPERTS_KEYS if config.get(name)), None)
    if not isinstance(experts, int):
        raise ConfigError(f"{directory}: config.json has none of {', '.join(NUM_EXPERTS_KEYS)}; is it a dense model?")
    prefix = f"{THINKER}." if f"{THINKER}_config" in config else ""
    num_layers = _require_int(config, "num_hidden_layers", directory)
    tensors = read_tensor_sizes(directory) if tensors is None else tensors
    stored_layers, stored_experts, stored_other = _sum_sizes(tensors, num_layers, experts, prefix)
    layers = stored_layers or moe_layers(config)
    if not layers:
        raise ConfigError(f"{directory}: config.json describes no MoE layer")
    is_exact = expert_bytes is not None or not config.get("quantization_config")
    if expert_bytes is None:
        expert_bytes = stored_experts / (experts * len(layers)) or _estimate_expert_bytes(config, layers, directory)
    if other_bytes is None and stored_experts:
        other_bytes = stored_other
    elif other_bytes is None and not stored_other:
        other_bytes = _estimate_other_bytes(config, layers, directory)
    if other_bytes is None:
        # The experts are most of the total, so the slightest error in them, or an MTP layer, would swamp the rest.
        is_whole = not (overrides or prefix or any(map(config.get, MTP_COUNT_KEYS)))
        if not (total := is_exact and (stored_other or (is_whole and indexed_bytes(directory)))):
            raise ConfigError(f"{directory}: only the weight files tell this model's size: pass --other-bytes")
        if (other_bytes := total - experts * len(layers) * expert_bytes) <= 0:
            raise ConfigError(
                f"{directory}: the experts alone exceed the checkpoint's {total:.3g} bytes: pass --expert-bytes and "
                "--other-bytes"
            )
    return ModelSize(experts, len(layers), expert_bytes, other_bytes)


def load_text_config(directory: Path, overrides: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the normalized config.json, including ModelOpt's quantization. Raises ConfigError."""
    if (config := read_json_object(path := directory / "config.json")) is None:
        raise ConfigError(f"{path} does not exist: MODEL must be a directory with a config.json")
    config = normalize_config(_apply_overrides(config, overrides or {}))
    if (
        not config.get("quantization_config")
        and (modelopt := read_json_object(directory / QUANTIZATION_FILE)) is not None
    ):
        if not isinstance(quantization := modelopt.get("quantization"), dict):
            raise ConfigError(f"{directory / QUANTIZATION_FILE} has no `quantization` object")
        config["quantization_config"] = quantization
    return config


def read_json_object(path: Path) -> dict[str, Any] | None:
    """Return a file's JSON object, or None if the file does not exist. Raises ConfigError."""
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    if not isinstance(content, dict):
        raise ConfigError(f"{path} is not a JSON object")
    return content


def _apply_overrides(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `--hf-overrides` as vLLM does: merge into nested configurations, and replace all other values."""
    nested = (name for name in NESTED_CONFIG_KEYS if config.get(name) and isinstance(overrides.get(name), dict))
    return {**config, **overrides, **{name: _apply_overrides(config[name], overrides[name]) for name in nested}}


def _require_int(config: Mapping[str, Any], name: str, directory: Path) -> int:
    if not isinstance(value := config.get(name), int):
        raise ConfigError(f"{directory}: config.json has no {name}")
    return value


def _estimate_expert_bytes(config: Mapping[str, Any], layers: Collection[int], directory: Path) -> float:
    hidden, intermediate = (_require_int(config, name, directory) for name in expert_size_keys(config))
    try:
        return matrices_per_expert(config) * hidden * intermediate * expert_bytes_per_weight(config, layers)
    except UnknownWeightFormat as error:
        raise ConfigError(f"{directory}: {error}: pass --expert-bytes") from error


def _estimate_other_bytes(config: Mapping[str, Any], layers: Collection[int], directory: Path) -> float | None:
    try:
        return non_expert_bytes(config, layers)
    except UnknownWeightFormat as error:
        raise ConfigError(f"{directory}: {error}: pass --other-bytes") from error
    except (KeyError, TypeError, IndexError) as error:
        raise ConfigError(f"{directory}: config.json lacks sizes ({error!r}): pass --other-bytes") from error


def read_tensor_sizes(directory: Path) -> Iterator[TensorSize]:
    """Yield the tensors of a complete checkpoint, or none. Raises ConfigError."""
    for path in _weight_files(directory):
        try:
            tensors = read_safetensors_header(str(path))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path} is not a safetensors file: {error}") from error
        yield from (TensorSize(name, tensor.shape, tensor.extent.size) for name, tensor in tensors.items())


def _sum_sizes(tensors: Iterable[TensorSize], layers: int, experts: int, prefix: str) -> tuple[set[int], float, float]:
    """Return the MoE layers, expert bytes and other bytes of the tensors under `prefix`, without MTP layers."""
    expert_layers: set[int] = set()
    expert_bytes = other_bytes = 0.0
    for name, shape, size in tensors:
        layer = LAYER_PATTERN.search(name)
        if not name.startswith(prefix) or MTP_PATTERN.search(name) or (layer and int(layer[1]) >= layers):
            continue
        is_stacked = len(shape) >= 3 and shape[0] == experts and "moe." in name  # Granite and Step
        if layer and (".experts." in name or is_stacked):  # not `shared_experts`, which every rank holds
            expert_layers.add(int(layer[1]))
            expert_bytes += size
        else:
            other_bytes += size
    return expert_layers, expert_bytes, other_bytes


def _weight_files(directory: Path) -> list[Path]:
    """Return one complete set of weight files, or none if a file is missing, since the model would seem too small."""
    present = sorted(directory.glob("*.safetensors"))
    if indexed := {directory / name for name in indexed_files(directory)}:
        return sorted(indexed) if indexed <= set(present) else []
    series = Counter((match[1], int(match[2])) for path in present if (match := SHARD_FILE_PATTERN.match(path.name)))
    return [] if any(count < expected for (_, expected), count in series.items()) else present


def vllm_weight_files(directory: Path, load_format: str) -> list[Path]:
    """Return the files that vLLM would load, since some directories hold the weights twice. Raises ConfigError."""
    mistral = sorted(directory.glob("consolidated*.safetensors")) if load_format in ("auto", "mistral") else []
    indexed = {directory / name for name in indexed_files(directory, MISTRAL_INDEX_FILE if mistral else INDEX_FILE)}
    return sorted(indexed) or mistral or sorted(directory.glob("*.safetensors"))


def indexed_files(directory: Path, index: str = INDEX_FILE) -> set[str]:
    """Return the file names in the safetensors index, if there is one."""
    return set((read_json_object(directory / index) or {}).get("weight_map", {}).values())


def indexed_bytes(directory: Path) -> float:
    """Return the total weight size in the safetensors index, or 0 without an index."""
    if not (index := read_json_object(directory / INDEX_FILE)):
        return 0.0
    try:
        return float(index["metadata"]["total_size"])
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{directory / INDEX_FILE} has no total_size: {error!r}") from error
