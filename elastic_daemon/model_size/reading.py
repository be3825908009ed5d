"""How large a model's experts are, from its directory. Reads config.json and safetensors headers; no engine needed."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size import other_weights
from elastic_daemon.model_size.dialects import (
    NESTED,
    THINKER,
    in_common_words,
    matrices_of_expert,
    moe_layers,
    widths_of_expert,
)
from elastic_daemon.model_size.extents import stored_tensors
from elastic_daemon.model_size.size import ModelSize
from elastic_daemon.model_size.weight_formats import UnknownFormat, bytes_per_weight

EXPERT_COUNTS: Final = ("num_experts", "n_routed_experts", "num_local_experts")
"""What configurations call the number of routed experts: Qwen; DeepSeek, GLM, Kimi; Mixtral, Llama 4, gpt-oss."""

QUANTIZATION_FILE: Final = "hf_quant_config.json"
"""Where checkpoints of ModelOpt say how they are quantized if config.json does not."""

INDEX: Final = "model.safetensors.index.json"

MISTRAL_FILES: Final = "consolidated*.safetensors"
MISTRAL_INDEX: Final = "consolidated.safetensors.index.json"

PART = re.compile(r"(.*)-\d+-of-(\d+)\.safetensors$")
"""One of several files."""

EXPERT_TENSOR = re.compile(r"\.experts\.")  # "shared_experts" do not match: they are on every rank
LAYER = re.compile(r"(?:^|\.)layers\.(\d+)\.")
PREDICTING = re.compile(r"(?:^|\.)mtp\.")
"""Layers that predict further tokens, where they are not numbered after the others."""


def read_model_size(
    directory: Path,
    expert_bytes: float | None = None,
    other_bytes: float | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> ModelSize:
    """The size of the model in `directory`; what is given overrides what is read. `overrides`: vLLM's of config.json.

    With weights there, what is stored is counted (if loading converts it to another dtype, the given bytes have to say
    so). With config.json alone, sizes are computed from it. Of models for which nobody has checked that, `other_bytes`
    comes from the total in the index of the weights, or has to be given.

    Raises:
        ConfigError: no config.json, no experts in it, or something that can be neither read nor computed.
    """
    config = text_config(directory, overrides)
    experts = next((config[name] for name in EXPERT_COUNTS if config.get(name)), None)
    if not isinstance(experts, int):
        raise ConfigError(f"{directory}: config.json has none of {', '.join(EXPERT_COUNTS)}: a dense model?")
    served = f"{THINKER}." if f"{THINKER}_config" in config else ""
    stored = _weights(directory, _required(config, "num_hidden_layers", directory), served)
    layers = stored.expert_layers or moe_layers(config)
    if not layers:
        raise ConfigError(f"{directory}: no layer has experts by config.json")
    if expert_bytes is None:
        found = stored.expert_bytes
        expert_bytes = found / (experts * len(layers)) if found else _computed_expert_bytes(config, directory)
    if other_bytes is None and stored.expert_bytes:
        other_bytes = stored.other_bytes
    elif other_bytes is None and not stored.other_bytes:
        other_bytes = _computed_other_bytes(config, layers, directory)
    if other_bytes is None:  # experts are in the total, under whatever name
        if overrides and config["num_hidden_layers"] != text_config(directory).get("num_hidden_layers"):
            raise ConfigError(f"{directory}: the total of its weights is that of other layers")
        if not (total := stored.other_bytes or indexed_bytes(directory)):
            raise ConfigError(f"{directory} has no weights and no index of them: give --other-bytes")
        other_bytes = max(total - experts * len(layers) * expert_bytes, 0.0)
    return ModelSize(experts, len(layers), expert_bytes, other_bytes)


def text_config(directory: Path, overrides: Mapping[str, Any] | None = None) -> dict[str, Any]:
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
    config = in_common_words(_overridden(config, overrides or {}))
    if not config.get("quantization_config") and (directory / QUANTIZATION_FILE).exists():
        config["quantization_config"] = _quantization(directory / QUANTIZATION_FILE)
    return config


def _overridden(config: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """As by `--hf-overrides`: the configuration of a part is changed, and any other value replaced."""
    parts = (name for name in NESTED if config.get(name) and isinstance(overrides.get(name), dict))
    return {**config, **overrides, **{name: _overridden(config[name], overrides[name]) for name in parts}}


def _quantization(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text(encoding="utf-8"))["quantization"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{path} does not say how the weights are quantized: {error!r}") from error


def _required(config: Mapping[str, Any], name: str, directory: Path) -> int:
    if not isinstance(value := config.get(name), int):
        raise ConfigError(f"{directory}: config.json has no {name}")
    return value


def _computed_expert_bytes(config: Mapping[str, Any], directory: Path) -> float:
    outer, inner = (_required(config, name, directory) for name in widths_of_expert(config))
    weights = matrices_of_expert(config) * outer * inner
    last = config["num_hidden_layers"] - 1
    try:
        return weights * bytes_per_weight(config, f"model.layers.{last}.mlp.experts.0.up_proj")
    except UnknownFormat as error:
        raise ConfigError(f"{directory}: {error}: give --expert-bytes") from error


def _computed_other_bytes(config: Mapping[str, Any], layers: Collection[int], directory: Path) -> float | None:
    """None: it is not known how."""
    try:
        return other_weights.other_bytes(config, layers)
    except UnknownFormat as error:
        raise ConfigError(f"{directory}: {error}: give --other-bytes") from error
    except (KeyError, TypeError, IndexError) as error:
        raise ConfigError(f"{directory}: config.json lacks sizes ({error!r}): give --other-bytes") from error


@dataclass(frozen=True)
class Stored:
    """What the headers of the weights tell; nothing where there are none."""

    expert_layers: frozenset[int] = frozenset()
    expert_bytes: float = 0.0
    other_bytes: float = 0.0


def _weights(directory: Path, layers: int, served: str) -> Stored:
    """Those whose names begin with `served`. Layers beyond those of the model proper (they predict further tokens) are
    left out."""
    with_experts: set[int] = set()
    experts = others = 0.0
    for path in _weight_files(directory):
        for name, size in _tensors(path):
            layer = LAYER.search(name)
            if (
                not name.startswith(served)
                or PREDICTING.search(name)
                or (layer is not None and int(layer[1]) >= layers)
            ):
                continue
            if layer is not None and EXPERT_TENSOR.search(name):
                with_experts.add(int(layer[1]))
                experts += size
            else:
                others += size
    return Stored(frozenset(with_experts), experts, others)


def _weight_files(directory: Path) -> list[Path]:
    """Those that hold all weights, each once. None while one is missing: what is there would pass for a small model."""
    found = sorted(directory.glob("*.safetensors"))
    if named := {directory / name for name in indexed_files(directory)}:
        return sorted(named) if named <= set(found) else []
    series = Counter((match[1], int(match[2])) for path in found if (match := PART.match(path.name)))
    return [] if any(there < parts for (_, parts), there in series.items()) else found


def loaded_files(directory: Path, load_format: str) -> list[Path]:
    """Those that vLLM reads, for processes that do not import it: some directories have all weights twice.

    Raises ConfigError.
    """
    mistral = sorted(directory.glob(MISTRAL_FILES)) if load_format in ("auto", "mistral") else []
    named = {directory / name for name in indexed_files(directory, MISTRAL_INDEX if mistral else INDEX)}
    return sorted(named) or mistral or sorted(directory.glob("*.safetensors"))


def indexed_files(directory: Path, index: str = INDEX) -> set[str]:
    """Those that the index of the weights names; none without one."""
    return set(_index(directory, index).get("weight_map", {}).values())


def indexed_bytes(directory: Path) -> float:
    """Of all weights, by their index; 0 without one."""
    if not (index := _index(directory)):
        return 0.0
    try:
        return float(index["metadata"]["total_size"])
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"{directory / INDEX} has no total_size: {error!r}") from error


def _index(directory: Path, name: str = INDEX) -> dict[str, Any]:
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


def _tensors(path: Path) -> Iterator[tuple[str, int]]:
    """Names and bytes of the tensors in a safetensors file, from its header alone."""
    try:
        yield from ((name, tensor.extent.size) for name, tensor in stored_tensors(str(path)).items())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} is no safetensors file: {error}") from error
