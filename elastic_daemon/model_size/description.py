"""The small files that tell how large a model is, wherever the model is."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from elastic_daemon.errors import ConfigError, engine_missing
from elastic_daemon.model_size.reading import INDEX, QUANTIZATION_FILE

HUB_ID: Final = re.compile(r"\w[\w.-]*/[\w.-]+")


def description_of(model: str) -> Path:
    """Their directory; those of a model of the hub are downloaded. Raises ConfigError."""
    if Path(model).exists() or not HUB_ID.fullmatch(model):
        return Path(model)
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils import disable_progress_bars
    except ImportError as error:
        raise engine_missing(error) from error
    try:
        with disable_progress_bars():
            return Path(snapshot_download(model, allow_patterns=["config.json", INDEX, QUANTIZATION_FILE]))
    except Exception as error:  # of the hub, the network or the disk
        said = " ".join(str(error).split())
        raise ConfigError(f"{model} is no directory, and the hub does not give it: {said}") from error
