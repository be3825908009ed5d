"""The small files that tell how large a model is, wherever the model is.

How large a model's experts are, from its directory. Reads config.json and safetensors headers; no engine needed.

What memory depends on. Pure.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from elastic_daemon.errors import ConfigError, missing_engine_error
from elastic_daemon.model_size import weight_bytes as other_weights
from elastic_daemon.model_size.config_fields import (
    NESTED_CONFIG_KEYS,
    THINKER,
    expert_size_keys,
    matrices_per_expert,
    moe_layers,
    normalize_config,
)
from elastic_daemon.model_size.safetensors_io import read_safetensors_header
from elastic_daemon.model_size.weight_bytes import UnknownWeightFormat, bytes_per_weight
from elastic_daemon.placement import PlacementError


@dataclass(frozen=True)
class ModelSize:
    """`layers`: those with experts. `expert_bytes`: one expert in one layer. `other_bytes`: all the rest, on each GPU.

    Raises PlacementError for sizes that are not positive.
    """

    experts: int
    layers: int
    expert_bytes: float
    other_bytes: float

    def __post_init__(self) -> None:
        if not (self.experts > 0 and self.layers > 0 and self.expert_bytes > 0 and self.other_bytes >= 0):
            raise PlacementError(f"a model has positive sizes, not {self}")

    def bytes_with(self, slots: int) -> float:
        """Of the weights of a rank that has so many experts in each layer."""
        return self.other_bytes + self.layers * slots * self.expert_bytes


NUM_EXPERTS_KEYS: Final = ("num_experts", "n_routed_experts", "num_local_experts")
"""What configurations call the number of routed experts: Qwen; DeepSeek, GLM, Kimi; Mixtral, Llama 4, gpt-oss."""

QUANTIZATION_FILE: Final = "hf_quant_config.json"
"""Where checkpoints of ModelOpt say how they are quantized if config.json does not."""

INDEX_FILE: Final = "model.safetensors.index.json"

MISTRAL_FILES: Final = "consolidated*.safetensors"
MISTRAL_INDEX_FILE: Final = "consolidated.safetensors.index.json"

SHARD_FILE_PATTERN = re.compile(r"(.*)-\d+-of-(\d+)\.safetensors$")
"""One of several files."""

EXPERT_TENSOR_PATTERN = re.compile(r"\.experts\.")  # "shared_experts" do not match: they are on every rank
LAYER_PATTERN = re.compile(r"(?:^|\.)layers\.(\d+)\.")
MTP_PATTERN = re.compile(r"(?:^|\.)mtp\.")
"""Layers that predict further tokens, where they are not numbered after the others."""


def read_model_size(
    directory: Path,
    expert_bytes: float | None = None,
    other_bytes: float | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> ModelSize:
    """The size of the model in `directory`; what is given overrides what is read. `overrides`: vLLM's of config.json.

    With weights there, what is stored is counted (if loading converts it to another dtype, the given bytes have to say
    so). With config.json alone, sizes are computed from it. Of models for which nobody has checked that,
    `non_expert_bytes` comes from the total in the index of the weights, or has to be given.

    Raises:
        ConfigError: no config.json, no experts in it, or something that can be neither read nor computed.
    """
    config = load_text_config(directory, overrides)
    experts = next((config[name] for name in NUM_EXPERTS_KEYS if config.get(name)), None)
    if not isinstance(experts, int):
        raise ConfigError(f"{directory}: config.json has none of {', '.join(NUM_EXPERTS_KEYS)}: a dense model?")
    served = f"{THINKER}." if f"{THINKER}_config" in config else ""
    stored = _sum_stored_sizes(directory, _require_int(config, "num_hidden_layers", directory), served)
    layers = stored.expert_layers or moe_layers(config)
    if not layers:
        raise ConfigError(f"{directory}: no layer has experts by config.json")
    if expert_bytes is None:
        found = stored.expert_bytes
        expert_bytes = found / (experts * len(layers)) if found else _estimate_expert_bytes(config, directory)
    if other_bytes is None and stored.expert_bytes:
        other_bytes = stored.other_bytes
    elif other_bytes is None and not stored.other_bytes:
        other_bytes = _estimate_other_bytes(config, layers, directory)
    if other_bytes is None:  # experts are in the total, under whatever name
        if overrides and config["num_hidden_layers"] != load_text_config(directory).get("num_hidden_layers"):
            raise ConfigError(f"{directory}: the total of its weights is that of other layers")
        if not (total := stored.other_bytes or indexed_bytes(directory)):
            raise ConfigError(f"{directory} has no weights and no index of them: give --other-bytes")
        other_bytes = max(total - experts * len(layers) * expert_bytes, 0.0)
    return ModelSize(experts, len(layers), expert_bytes, other_bytes)


def load_text_config(directory: Path, overrides: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Raises ConfigError."""
    path = directory / "config.json"
    try:
        config = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise ConfigError(f"{path} does not exist: MODEL is a directory with a model's config.json") from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    if not isinstance(config, dict):
        raise ConfigError(f"{path} is not a JSON object")
    config = normalize_config(_apply_overrides(config, overrides or {}))
    if not config.get("quantization_config") and (directory / QUANTIZATION_FILE).exists():
        config["quantization_config"] = _read_quant_config(directory / QUANTIZATION_FILE)
    return config


def _apply_overrides(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """As by `--hf-overrides`: the configuration of a part is changed, and any other value replaced."""
    parts = (name for name in NESTED_CONFIG_KEYS if config.get(name) and isinstance(overrides.get(name), dict))
    return {**config, **overrides, **{name: _apply_overrides(config[name], overrides[name]) for name in parts}}


def _read_quant_config(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text(encoding="utf-8"))["quantization"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{path} does not say how the weights are quantized: {error!r}") from error


def _require_int(config: Mapping[str, Any], name: str, directory: Path) -> int:
    if not isinstance(value := config.get(name), int):
        raise ConfigError(f"{directory}: config.json has no {name}")
    return value


def _estimate_expert_bytes(config: Mapping[str, Any], directory: Path) -> float:
    outer, inner = (_require_int(config, name, directory) for name in expert_size_keys(config))
    weights = matrices_per_expert(config) * outer * inner
    last = config["num_hidden_layers"] - 1
    try:
        return weights * bytes_per_weight(config, f"model.layers.{last}.mlp.experts.0.up_proj")
    except UnknownWeightFormat as error:
        raise ConfigError(f"{directory}: {error}: give --expert-bytes") from error


def _estimate_other_bytes(config: Mapping[str, Any], layers: Collection[int], directory: Path) -> float | None:
    """None: it is not known how."""
    try:
        return other_weights.non_expert_bytes(config, layers)
    except UnknownWeightFormat as error:
        raise ConfigError(f"{directory}: {error}: give --other-bytes") from error
    except (KeyError, TypeError, IndexError) as error:
        raise ConfigError(f"{directory}: config.json lacks sizes ({error!r}): give --other-bytes") from error


@dataclass(frozen=True)
class StoredSizes:
    """What the headers of the weights tell; nothing where there are none."""

    expert_layers: frozenset[int] = frozenset()
    expert_bytes: float = 0.0
    other_bytes: float = 0.0


def _sum_stored_sizes(directory: Path, layers: int, prefix: str) -> StoredSizes:
    """Those whose names begin with `served`. Layers beyond those of the model proper (they predict further tokens) are
    left out."""
    with_experts: set[int] = set()
    experts = others = 0.0
    for path in _weight_files(directory):
        for name, size in _tensor_sizes(path):
            layer = LAYER_PATTERN.search(name)
            if (
                not name.startswith(prefix)
                or MTP_PATTERN.search(name)
                or (layer is not None and int(layer[1]) >= layers)
            ):
                continue
            if layer is not None and EXPERT_TENSOR_PATTERN.search(name):
                with_experts.add(int(layer[1]))
                experts += size
            else:
                others += size
    return StoredSizes(frozenset(with_experts), experts, others)


def _weight_files(directory: Path) -> list[Path]:
    """Those that hold all weights, each once. None while one is missing: what is there would pass for a small model."""
    found = sorted(directory.glob("*.safetensors"))
    if named := {directory / name for name in indexed_files(directory)}:
        return sorted(named) if named <= set(found) else []
    series = Counter((match[1], int(match[2])) for path in found if (match := SHARD_FILE_PATTERN.match(path.name)))
    return [] if any(there < parts for (_, parts), there in series.items()) else found


def vllm_weight_files(directory: Path, load_format: str) -> list[Path]:
    """Those that vLLM reads, for processes that do not import it: some directories have all weights twice.

    Raises ConfigError.
    """
    mistral = sorted(directory.glob(MISTRAL_FILES)) if load_format in ("auto", "mistral") else []
    named = {directory / name for name in indexed_files(directory, MISTRAL_INDEX_FILE if mistral else INDEX_FILE)}
    return sorted(named) or mistral or sorted(directory.glob("*.safetensors"))


def indexed_files(directory: Path, index: str = INDEX_FILE) -> set[str]:
    """Those that the index of the weights names; none without one."""
    return set(_read_index(directory, index).get("weight_map", {}).values())


def indexed_bytes(directory: Path) -> float:
    """Of all weights, by their index; 0 without one."""
    if not (index := _read_index(directory)):
        return 0.0
    try:
        return float(index["metadata"]["total_size"])
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{directory / INDEX_FILE} has no total_size: {error!r}") from error


def _read_index(directory: Path, name: str = INDEX_FILE) -> dict[str, Any]:
    """Of the weights; empty without one."""
    path = directory / name
    try:
        index = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    if not isinstance(index, dict):
        raise ConfigError(f"{path} is not a JSON object")
    return index


def _tensor_sizes(path: Path) -> Iterator[tuple[str, int]]:
    """Names and bytes of the tensors in a safetensors file, from its header alone."""
    try:
        yield from ((name, tensor.extent.size) for name, tensor in read_safetensors_header(str(path)).items())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} is no safetensors file: {error}") from error


HUB_ID: Final = re.compile(r"\w[\w.-]*/[\w.-]+")


def fetch_model_metadata(model: str) -> Path:
    """Their directory; those of a model of the hub are downloaded. Raises ConfigError."""
    if Path(model).exists() or not HUB_ID.fullmatch(model):
        return Path(model)
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils import disable_progress_bars
    except ImportError as error:
        raise missing_engine_error(error) from error
    try:
        with disable_progress_bars():
            return Path(snapshot_download(model, allow_patterns=["config.json", INDEX_FILE, QUANTIZATION_FILE]))
    except Exception as error:  # of the hub, the network or the disk
        said = " ".join(str(error).split())
        raise ConfigError(f"{model} is no directory, and the hub does not give it: {said}") from error
