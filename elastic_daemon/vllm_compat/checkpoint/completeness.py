"""Whether the weights of a model are whole, before ranks read them.

A download that was cut short leaves a file out, or the end of one. Ranks would find that out one by one, after minutes
where models are large, and try again.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, Final

from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.model_size.file_identity import MAX_LISTED_FILES
from elastic_daemon.model_size.safetensors_io import MAX_HEADER_BYTES, read_safetensors_header

LFS_POINTER_PREFIX: Final = b"version https://git-lfs"
"""How the file begins that Git has in the place of a large one."""

SAFETENSORS_LOAD_FORMATS: Final = ("auto", "hf", "safetensors", "mistral")
"""Those in which a rank may read safetensors files with vLLM's own loader."""

INDEX_GLOB: Final = "*.safetensors.index.json"


def check_checkpoint_complete(model: str, load_config: Any) -> None:
    """Raises StartError that names the files to fetch again, of a model on this host; ConfigError if it has none.

    `load_config`: vLLM's LoadConfig, which says what is read.
    """
    if load_config.load_format not in SAFETENSORS_LOAD_FORMATS or not os.path.isdir(model):
        return
    if damaged := find_damaged_files(Path(model), lambda: find_weights(model, None, load_config)[1]):
        more = [f"and {len(damaged) - MAX_LISTED_FILES} more"] if len(damaged) > MAX_LISTED_FILES else []
        what = ", ".join([*damaged[:MAX_LISTED_FILES], *more])
        raise StartError(f"the checkpoint in {model} is not whole: {what}; fetch it again")


def find_weights(model: str, revision: str | None, load_config: Any) -> tuple[str, Collection[str]]:
    """The directory that vLLM's loader reads, and the safetensors files that it takes there. It downloads them where
    `model` is of the hub."""
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    directory, found, is_safetensors, _ = DefaultModelLoader(load_config)._prepare_weights(
        model, None, revision, fall_back_to_pt=False, allow_patterns_overrides=None
    )
    return directory, found if is_safetensors else ()


def find_damaged_files(directory: Path, list_files: Callable[[], Iterable[str]]) -> list[str]:
    """In words. `files`: the weights that are read. It raises FileNotFoundError where an index names others too, and
    RuntimeError where there are none."""
    try:
        found = sorted(list_files())
    except FileNotFoundError:
        return [f"{name} is missing" for name in _find_missing_files(directory)] or ["files of its index are missing"]
    except RuntimeError as error:
        raise ConfigError(f"the checkpoint in {directory} has no weights") from error
    return [f"{os.path.basename(path)} {what}" for path in found if (what := _describe_damage(path))]


def _find_missing_files(directory: Path) -> list[str]:
    named: set[str] = set()
    for index in directory.glob(INDEX_GLOB):
        named.update(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
    return sorted(name for name in named if not (directory / name).exists())


def _describe_damage(path: str) -> str | None:
    """What is wrong with a safetensors file, by its size and header."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        begin = file.read(len(LFS_POINTER_PREFIX))
    if begin == LFS_POINTER_PREFIX:
        return "is a pointer of Git LFS (git lfs pull)"
    start = 8 + int.from_bytes(begin[:8], "little")
    if size < start <= 8 + MAX_HEADER_BYTES:
        return "is cut off"
    try:
        extents = [tensor.extent for tensor in read_safetensors_header(path).values()]
    except ValueError:
        return "is no safetensors file"
    whole = max((extent.offset + extent.size for extent in extents), default=start)
    return None if size == whole else f"has {size} bytes instead of {whole}"
