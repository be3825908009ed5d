"""Download a Hugging Face Hub model once, before any rank starts, and read it from the local cache afterwards.

vLLM contacts the Hub in every process that loads a model, even if it is cached, and waits without a timeout. A Hub
outage would then keep lost ranks and front ends from restarting.

If the Hub is down at startup, the daemon serves the cached commit. Setting `HF_HUB_OFFLINE` early would not do: vLLM
would replace the repository name with a local directory, which other nodes would not recognize as the same model.
"""

import contextlib
import glob
import os
import time
from argparse import Namespace
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import structlog
from huggingface_hub import HfApi, constants, get_cached_repo_tree, try_to_load_from_cache
from huggingface_hub.errors import CachedRepoTreeNotFoundError, HfHubHTTPError, HFValidationError
from huggingface_hub.file_download import repo_folder_name
from tenacity import Retrying, retry_if_exception_type, stop_after_attempt, wait_fixed
from vllm import envs
from vllm.config import ModelConfig
from vllm.config.load import LoadConfig
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.transformers_utils import repo_utils
from vllm.transformers_utils.repo_utils import get_non_weight_snapshot_path, list_filtered_repo_files

from elastic_daemon import patches
from elastic_daemon.checkpoint.identity import WEIGHT_FILES
from elastic_daemon.checkpoint.size.estimate import indexed_bytes, indexed_files
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.vllm_compat.checkpoint.blobs import remove_damaged_files
from elastic_daemon.vllm_compat.checkpoint.completeness import (
    SAFETENSORS_LOAD_FORMATS,
    check_checkpoint_complete,
    find_weights,
)
from elastic_daemon.vllm_compat.checkpoint.partial_files import PARTIAL_FILES, remove_abandoned_files
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import is_server_unavailable
from elastic_daemon.wire.zygote_messages import DownloadProgress
from watchdog.system.runtime_dir import can_create_dir

log = structlog.get_logger(__name__)


DOWNLOAD_ATTEMPTS: Final = 3
DOWNLOAD_RETRY_DELAY_S: Final = 2.0
PROGRESS_LOG_INTERVAL_S: Final = 10.0
HUB_TIMEOUT_S: Final = 15.0

METADATA_ONLY: Final = "-metadata"
"""Ends the name of a snapshot from S3 that has no weights."""


@dataclass(frozen=True)
class HubSource:
    """A repository at a commit. `cache_dir` None means the default Hub cache."""

    repository: str
    commit: str | None
    cache_dir: str | None
    total_bytes: int = 0
    """The size of the download, if it is known in advance."""

    @property
    def repo_dir(self) -> Path:
        cache = Path(self.cache_dir or constants.HF_HUB_CACHE).expanduser()
        return cache / repo_folder_name(repo_id=self.repository, repo_type="model")


def download_with_retry[T](
    source: HubSource, fetch: Callable[[], T], stall_timeout_s: float, on_progress: Callable[[DownloadProgress], None]
) -> T:
    """Run `fetch` in a fork, because huggingface_hub starts threads and may block forever.

    Raises StartError if every attempt fails or stalls for `stall_timeout_s`.
    """

    def fetch_or_summarize() -> T:
        try:
            return fetch()
        except Exception as error:  # The Hub, the network or the disk.
            raise StartError(summarize_error(error)) from error

    def attempt() -> T:
        remove_abandoned_files(source.repo_dir)  # first, because the download may need their space
        try:
            monitor = _DownloadMonitor(source, stall_timeout_s, on_progress)
            return run_in_fork(fetch_or_summarize, "downloads the model", monitor.poll)
        except (StartError, RuntimeError) as error:
            log.warning("download_failed", repository=source.repository, reason=str(error))
            raise StartError(f"{source.repository} could not be downloaded to {source.repo_dir}: {error}") from error

    stop, wait = stop_after_attempt(DOWNLOAD_ATTEMPTS), wait_fixed(DOWNLOAD_RETRY_DELAY_S)
    try:
        return Retrying(stop=stop, wait=wait, retry=retry_if_exception_type(StartError), reraise=True)(attempt)
    finally:
        remove_abandoned_files(source.repo_dir)


class _DownloadMonitor:
    """Measures progress by the bytes in the cache, since another program may hold the lock and do the download."""

    def __init__(
        self, source: HubSource, stall_timeout_s: float, on_progress: Callable[[DownloadProgress], None]
    ) -> None:
        self._source, self._stall_timeout_s, self._on_progress = source, stall_timeout_s, on_progress
        self._snapshot_dir = source.repo_dir / "snapshots" / (source.commit or "")
        self._stale_partials = self._partial_files()
        self._done_bytes = self._downloaded_bytes()
        self._changed_at = time.monotonic()
        self._next_log_at = 0.0

    def poll(self) -> None:
        """Report progress, or raise StartError if the download has stalled."""
        now, done = time.monotonic(), self._downloaded_bytes()
        if done == self._done_bytes:
            if now - self._changed_at > self._stall_timeout_s:
                raise StartError(f"no data received for {self._stall_timeout_s:g} s (--start-timeout)")
            return
        self._done_bytes, self._changed_at = done, now
        progress = DownloadProgress(self._source.repository, done, self._source.total_bytes or self._total_bytes())
        self._on_progress(progress)
        if now >= self._next_log_at:
            self._next_log_at = now + PROGRESS_LOG_INTERVAL_S
            log.info(
                "downloading", repository=progress.repository, bytes=done, total_bytes=progress.total_bytes or None
            )

    def _downloaded_bytes(self) -> int:
        growing = (size for path, size in self._partial_files().items() if size != self._stale_partials.get(path))
        return sum(_file_sizes(self._snapshot_dir.glob("*.safetensors")).values()) + sum(growing)

    def _partial_files(self) -> dict[Path, int]:
        return _file_sizes(self._source.repo_dir.glob(PARTIAL_FILES))

    def _total_bytes(self) -> int:
        """Read the index or, for a single file, the listing that the download has cached. 0 means unknown."""
        with contextlib.suppress(ConfigError):
            if total := int(indexed_bytes(self._snapshot_dir)):
                return total
        source = self._source
        with contextlib.suppress(CachedRepoTreeNotFoundError, HFValidationError):
            files = get_cached_repo_tree(source.repository, revision=source.commit, cache_dir=source.cache_dir)
            return sum(file.size for file in files if file.path == "model.safetensors")
        return 0


def _file_sizes(paths: Iterable[Path]) -> dict[Path, int]:
    sizes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # A partial file is renamed when it completes.
            stat = path.stat()
            sizes[path] = min(stat.st_size, stat.st_blocks * 512 or stat.st_size)  # The file may be sparse.
    return sizes


@dataclass(frozen=True)
class _Snapshot:
    """A local `directory` that can replace the repository in `config.<field>` as long as its `files` exist."""

    config: ModelConfig
    field: str
    directory: str
    files: tuple[Path, ...]


class HubSnapshots:
    """The local snapshots of a deployment's models and tokenizers. A failed download raises StartError."""

    def __init__(
        self, stall_timeout_s: float, on_progress: Callable[[DownloadProgress], None], *, with_weights: bool = True
    ) -> None:
        self._stall_timeout_s, self._on_progress, self._with_weights = stall_timeout_s, on_progress, with_weights
        self._snapshots: list[_Snapshot] = []

    def add_model(self, config: ModelConfig, load_config: LoadConfig) -> str:
        """Download and check the model. Return the directory of its weights, or "" if that is unknown."""
        if os.path.isdir(config.model):
            if not self._with_weights and config.model.endswith(METADATA_ONLY):
                return ""
            check_checkpoint_complete(config.model, load_config)
            return str(config.model)
        if load_config.load_format not in SAFETENSORS_LOAD_FORMATS or envs.VLLM_USE_MODELSCOPE:
            return ""
        source = HubSource(config.model, config.revision, load_config.download_dir)

        def fetch() -> tuple[str, str]:
            metadata_dir = _download_metadata(source, config)
            if not self._with_weights:
                return metadata_dir, ""
            with override_attrs(load_config, ignore_patterns=_ignore_patterns(source, metadata_dir, load_config)):
                directory, files = find_weights(source.repository, source.commit, load_config)
                if remove_damaged_files(map(Path, files)):
                    find_weights(source.repository, source.commit, load_config)
            return metadata_dir, directory

        metadata_dir, weights = download_with_retry(source, fetch, self._stall_timeout_s, self._on_progress)
        if self._with_weights:
            check_checkpoint_complete(weights, load_config)
        self._add(config, "model", metadata_dir)
        return weights

    def add_tokenizer(self, config: ModelConfig, load_config: LoadConfig) -> str:
        """Download the tokenizer. Return its local path, or "" if processes will not read it from there.

        Call this after `add_model`, because vLLM selects the tokenizer by the weight files next to it.
        """
        if os.path.exists(config.tokenizer):
            return str(config.tokenizer)
        if config.skip_tokenizer_init or envs.VLLM_USE_MODELSCOPE:
            return ""
        source = HubSource(config.tokenizer, config.tokenizer_revision, load_config.download_dir)

        def fetch() -> str:
            directory = _download_metadata(source, config)
            return directory if directory and _has_same_tokenizer(directory, config) else ""

        return self._add(
            config, "tokenizer", download_with_retry(source, fetch, self._stall_timeout_s, self._on_progress)
        )

    def get_directory(self, config: ModelConfig) -> str:
        """Return where a model's configuration is, or "" if that is unknown."""
        return next((one.directory for one in self._snapshots if one.config is config and one.field == "model"), "")

    def use_local_paths(self) -> None:
        """Point the configs at the local snapshots. If the cache was cleaned, vLLM downloads the same commit again."""
        for snapshot in self._snapshots:
            if missing := [str(file) for file in snapshot.files if not file.exists()]:
                log.warning("snapshot_gone", missing=missing[0], hint="it will be downloaded again")
            else:
                setattr(snapshot.config, snapshot.field, snapshot.directory)

    def _add(self, config: ModelConfig, field: str, directory: str) -> str:
        if directory and config.code_revision is None:
            self._snapshots.append(_Snapshot(config, field, directory, tuple(Path(directory).iterdir())))
            return directory
        reason = (
            "--code-revision selects other files" if directory else f"the {field} has no equivalent local directory"
        )
        hint = "restarting a process requires the Hub, unless you serve a local directory"
        log.warning("no_snapshot", repository=getattr(config, field), reason=reason, hint=hint)
        return ""


def _download_metadata(source: HubSource, config: ModelConfig) -> str:
    """Download everything except the weights. Return the directory, or "" on failure."""
    path: str = get_non_weight_snapshot_path(source.repository, source.commit, source.cache_dir, config.hf_token)
    return "" if path == source.repository else path


def _ignore_patterns(source: HubSource, metadata_dir: str, load_config: LoadConfig) -> list[str]:
    """Return the files to skip. Some repositories hold two copies of the weights, and vLLM uses the index to pick one
    only on the `main` branch."""
    patterns = load_config.ignore_patterns
    ignored = [patterns] if isinstance(patterns, str) else list(patterns)
    if metadata_dir and (indexed := indexed_files(Path(metadata_dir))):
        names = list_filtered_repo_files(source.repository, [WEIGHT_FILES], source.commit)
        mistral = load_config.load_format in ("auto", "mistral")  # Mistral's files have their own index.
        others = (name for name in names if name not in indexed and not (mistral and name.startswith("consolidated")))
        ignored += map(glob.escape, others)
    return ignored


def _has_same_tokenizer(directory: str, config: ModelConfig) -> bool:
    """Check that the directory gives the same tokenizer class. vLLM selects some by repository name or file list."""
    try:
        from_hub = cached_tokenizer_from_config(config)
        with override_attrs(config, tokenizer=directory):
            return type(cached_tokenizer_from_config(config)).__name__ == type(from_hub).__name__
    except Exception as error:  # Tokenizer code can raise anything. It is not a download error, and ranks report it.
        log.debug("tokenizer_not_compared", reason=str(error))
        return False


class _CacheOnlyHfApi(HfApi):
    """Lists files from the cache. vLLM detects model and tokenizer formats from this list, which is empty offline."""

    def list_repo_files(self, repo_id: str, *, revision: str | None = None, **_: Any) -> list[str]:
        try:
            return [file.path for file in get_cached_repo_tree(repo_id, revision=revision)]
        except CachedRepoTreeNotFoundError:  # The cache is empty, or an older huggingface_hub filled it.
            config = try_to_load_from_cache(repo_id, "config.json", revision=revision)
            return os.listdir(os.path.dirname(config)) if isinstance(config, str) else []


def use_cache_if_hub_down(args: Namespace) -> None:
    """Use the cache in this process and its forks if the Hub is down, or if nothing could be downloaded into the cache.

    Raise StartError if the Hub is down and the model is not cached.
    """
    if os.path.exists(args.model) or constants.HF_HUB_OFFLINE or envs.VLLM_USE_MODELSCOPE:
        return
    cache = _CacheOnlyHfApi()
    is_read_only = not args.download_dir and not can_create_dir(Path(constants.HF_HUB_CACHE))
    with contextlib.suppress(HFValidationError):  # vLLM reports it
        if is_read_only and cache.list_repo_files(args.model, revision=args.revision):
            log.warning("model_cache_read_only", repository=args.model, hint="serving the cached commit")
            return _use_only(cache)
    if not (reason := _probe_hub(args)):
        return
    if not cache.list_repo_files(args.model, revision=args.revision):
        raise StartError(
            f"{args.model} is not a directory, the Hub is unreachable ({reason}), and the model is not cached in "
            f"{constants.HF_HUB_CACHE}"
        )
    log.warning("model_hub_down", repository=args.model, reason=reason, hint="serving the cached model")
    _use_only(cache)


def _use_only(cache: _CacheOnlyHfApi) -> None:
    patches.apply("config.hub_outage", constants, HF_HUB_OFFLINE=True)
    patches.apply("config.hub_outage", repo_utils, _hf_api=cache)


def _probe_hub(args: Namespace) -> str:
    """Return why the Hub is unavailable, or "" if it responds. vLLM reports a refusal itself."""
    try:
        repo_utils.hf_api().model_info(args.model, revision=args.revision, timeout=HUB_TIMEOUT_S, token=args.hf_token)
    except HFValidationError:
        return ""
    except HfHubHTTPError as error:
        return f"status {error.response.status_code}" if is_server_unavailable(error) else ""
    except Exception as error:  # The HTTP client depends on the version of huggingface_hub.
        return summarize_error(error)
    return ""
