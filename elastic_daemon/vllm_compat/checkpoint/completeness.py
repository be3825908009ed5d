"""Detect missing and truncated weight files before any rank starts.

Otherwise each rank would discover an interrupted download on its own, minutes later for a large model, and retry.
"""

import json
import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, Final

from elastic_daemon.checkpoint.identity import list_briefly
from elastic_daemon.checkpoint.safetensors_io import MAX_HEADER_BYTES, read_safetensors_header
from elastic_daemon.errors import ConfigError, StartError

LFS_POINTER_PREFIX: Final = b"version https://git-lfs"

SAFETENSORS_LOAD_FORMATS: Final = ("auto", "hf", "safetensors", "mistral")
"""The load formats with which vLLM's default loader may read safetensors files."""

INDEX_GLOB: Final = "*.safetensors.index.json"


def check_checkpoint_complete(model: str, load_config: Any) -> None:
    """Raise StartError naming the damaged files of a local model, or ConfigError if it has no weights."""
    if load_config.load_format not in SAFETENSORS_LOAD_FORMATS or not os.path.isdir(model):
        return
    if damaged := find_damaged_files(Path(model), lambda: find_weights(model, None, load_config)[1]):
        listing = list_briefly(damaged)
        raise StartError(f"the checkpoint in {model} is incomplete: {listing}; copy it again from a complete source")


def check_tokenizer_complete(tokenizer: Any) -> None:
    """Raise StartError if its files are missing: transformers then builds a tokenizer without a vocabulary."""
    if tokenizer is not None and {*tokenizer.encode("a 1", add_special_tokens=False)} <= {*tokenizer.all_special_ids}:
        raise StartError(
            "the model is incomplete: it lacks tokenizer.json or another vocabulary. Add it, or pass --tokenizer or "
            "--skip-tokenizer-init"
        )


def find_weights(model: str, revision: str | None, load_config: Any) -> tuple[str, Collection[str]]:
    """Return the directory and the safetensors files that vLLM's loader reads. This downloads a Hub model."""
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    directory, files, is_safetensors, _ = DefaultModelLoader(load_config)._prepare_weights(
        model, None, revision, fall_back_to_pt=False, allow_patterns_overrides=None
    )
    return directory, files if is_safetensors else ()


def find_damaged_files(directory: Path, list_files: Callable[[], Iterable[str]]) -> list[str]:
    """Describe each damaged weight file.

    `list_files` raises FileNotFoundError if the index names a missing file, and RuntimeError if there are no weights.
    """
    try:
        paths = sorted(list_files())
    except FileNotFoundError:
        return [f"{name} is missing" for name in _find_missing_files(directory)] or ["indexed files are missing"]
    except RuntimeError as error:
        raise ConfigError(f"the checkpoint in {directory} has no weights") from error
    return [f"{os.path.basename(path)} {damage}" for path in paths if (damage := _describe_damage(path))]


def _find_missing_files(directory: Path) -> list[str]:
    named: set[str] = set()
    for index in directory.glob(INDEX_GLOB):
        named.update(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
    return sorted(name for name in named if not (directory / name).exists())


def _describe_damage(path: str) -> str | None:
    """Check a safetensors file's size against its header."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        prefix = file.read(len(LFS_POINTER_PREFIX))
    if prefix == LFS_POINTER_PREFIX:
        return "is a Git LFS pointer (run git lfs pull)"
    data_start = 8 + int.from_bytes(prefix[:8], "little")
    if size < data_start <= 8 + MAX_HEADER_BYTES:
        return "is truncated"
    try:
        extents = [tensor.extent for tensor in read_safetensors_header(path).values()]
    except ValueError:
        return "is not a safetensors file"
    expected = max((extent.offset + extent.size for extent in extents), default=data_start)
    return None if size == expected else f"has {size} bytes instead of {expected}"
