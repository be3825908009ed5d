"""The weight files that this process has loaded. The controller compares them, and later reads must find the same."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from vllm.config import VllmConfig
from vllm.model_executor.model_loader.utils import get_draft_load_config

from elastic_daemon.checkpoint.identity import describe_changes, describe_read_error, get_stamp
from elastic_daemon.controller.experts.weights import describe_difference
from elastic_daemon.controller.protocol import DRAFT_PREFIX, WeightFile
from elastic_daemon.node.weight_digests import DigestCache
from elastic_daemon.vllm_compat.checkpoint.completeness import SAFETENSORS_LOAD_FORMATS, find_weights
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError


class LoadedCheckpoint:
    """Create this before the files are loaded, and call `confirm` afterwards. Methods raise CheckpointChangedError."""

    def __init__(self, names: Mapping[str, str], cache: DigestCache, on_progress: Callable[[], None]) -> None:
        """`names` has each file's name by its path."""
        self._names, self._cache, self._on_progress = names, cache, on_progress
        self._stamps = {path: _stamp(path) for path in names}
        self._files: dict[str, WeightFile] = {}

    @property
    def files(self) -> tuple[WeightFile, ...]:
        return tuple(self._files[path] for path in self._names)

    def confirm(self) -> None:
        """Take the digests. The node has computed them meanwhile, or is still working from the first file on."""
        for path in sorted(self._names, reverse=True):
            self._files[path] = self._read(path)
            if self._files[path].stamp != self._stamps[path]:
                raise CheckpointChangedError(f"{path} was modified while it was being loaded")

    def verify(self, path: str) -> None:
        """This takes microseconds, unless the file was written, or its owner or mode changed."""
        if path in self._files and _stamp(path) != self._stamps[path]:
            if (current := self._read(path)) != self._files[path]:
                change = f"{describe_difference([self._files[path]], [current])} has changed"
                raise CheckpointChangedError(describe_changes(os.path.dirname(path), [change]))
            self._stamps[path] = current.stamp

    def _read(self, path: str) -> WeightFile:
        with _explain_errors(path):
            return replace(self._cache.get(path, self._on_progress), name=self._names[path])


def _stamp(path: str) -> str:
    with _explain_errors(path):
        return get_stamp(os.stat(path))


@contextlib.contextmanager
def _explain_errors(path: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise CheckpointChangedError(describe_read_error(path, error)) from error


_loaded = LoadedCheckpoint({}, DigestCache(""), lambda: None)


@contextlib.contextmanager
def loading_checkpoint(config: VllmConfig, cache: DigestCache, on_progress: Callable[[], None]) -> Iterator[None]:
    """Record which weights the block loads."""
    global _loaded
    _loaded = LoadedCheckpoint(_list_files(config), cache, on_progress)
    yield
    _loaded.confirm()


def get_loaded_files() -> tuple[WeightFile, ...]:
    return _loaded.files


def verify_checkpoint_file(path: str) -> None:
    """Raise CheckpointChangedError if this file differs from the loaded one. Call this before and after each read."""
    _loaded.verify(path)


def _list_files(config: VllmConfig) -> dict[str, str]:
    models = [("", config.model_config, config.load_config)]
    if (speculative := config.speculative_config) is not None and speculative.draft_model_config is not None:
        models.insert(0, (DRAFT_PREFIX, speculative.draft_model_config, get_draft_load_config(config)))
    return {  # a file that both models load counts as the target's
        path: prefix + os.path.basename(path)
        for prefix, model, load_config in models
        if load_config.load_format in SAFETENSORS_LOAD_FORMATS
        for path in find_weights(model.model, model.revision, load_config)[1]
    }
