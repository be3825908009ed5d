"""Reads a Hugging Face model's configuration and tensor sizes, without downloading its weights."""

import re
from pathlib import Path
from typing import Final

from elastic_daemon.checkpoint.size.estimate import INDEX_FILE, QUANTIZATION_FILE, TensorSize
from elastic_daemon.checkpoint.size.traits import PROCESSOR_FILES
from elastic_daemon.errors import ConfigError, missing_engine_error

HUB_ID: Final = re.compile(r"\w[\w.-]*/[\w.-]+")
HEADER_TIMEOUT_S: Final = 30.0


def is_hub_id(model: str) -> bool:
    return not Path(model).exists() and HUB_ID.fullmatch(model) is not None


def download_config(model: str, revision: str | None) -> Path:
    """Return the snapshot's directory, which is named after its commit. Raises ConfigError."""
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils import disable_progress_bars
    except ImportError as error:
        raise missing_engine_error(error) from error
    try:
        with disable_progress_bars():
            files = ["config.json", INDEX_FILE, QUANTIZATION_FILE, *PROCESSOR_FILES]
            return Path(snapshot_download(model, revision=revision, allow_patterns=files))
    except Exception as error:  # from the Hub, the network or the disk
        reason = _one_line(error)
        raise ConfigError(f"{model} is not a directory, and the download from the Hub failed: {reason}") from error


def fetch_tensor_sizes(model: str, commit: str) -> list[TensorSize]:
    """Read the headers of the weight files with range requests. Raises ConfigError."""
    from huggingface_hub import HfApi

    try:
        files = HfApi().get_safetensors_metadata(model, revision=commit, timeout=HEADER_TIMEOUT_S).files_metadata
    except Exception as error:  # as above, or the model has no safetensors files
        raise ConfigError(f"the tensor sizes of {model} cannot be read from the Hub: {_one_line(error)}") from error
    return [
        TensorSize(name, tensor.shape, tensor.data_offsets[1] - tensor.data_offsets[0])
        for file in files.values()
        for name, tensor in file.tensors.items()
    ]


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())
