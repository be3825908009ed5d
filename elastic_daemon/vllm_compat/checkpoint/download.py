"""A start while the model hub is down, such as after a reboot: the cache has the commit that was served last.

vLLM would end with an error, or wait for ever. With `HF_HUB_OFFLINE` it takes a directory in place of the repository,
which other hosts would not know for the same model.

A model of the hub is downloaded once, before any rank starts, and read from this host from then on.

vLLM asks the hub in each process that reads a model, also where the cache has all of it, and waits for the answer
without a limit. While the hub is silent no lost rank would come back, and no front end.

A download from the hub, which may take hours, and tells how far it is.
"""

from __future__ import annotations

import contextlib
import glob
import os
import time
from argparse import Namespace
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, TypeVar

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
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.model_size.estimate import indexed_bytes, indexed_files
from elastic_daemon.model_size.file_identity import WEIGHT_FILES
from elastic_daemon.vllm_compat.checkpoint.completeness import (
    SAFETENSORS_LOAD_FORMATS,
    check_checkpoint_complete,
    find_weights,
)
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.overrides import override_attrs
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.wire.zygote_messages import DownloadProgress

log = structlog.get_logger(__name__)

T = TypeVar("T")

DOWNLOAD_ATTEMPTS: Final = 3
DOWNLOAD_RETRY_DELAY_S: Final = 2.0
PROGRESS_LOG_INTERVAL_S: Final = 10.0


@dataclass(frozen=True)
class HubSource:
    """`cache`: where its files go; None: the usual place."""

    repository: str
    commit: str | None
    cache_dir: str | None

    @property
    def repo_dir(self) -> Path:
        cache = Path(self.cache_dir or constants.HF_HUB_CACHE).expanduser()
        return cache / repo_folder_name(repo_id=self.repository, repo_type="model")


def download_with_retry(
    source: HubSource, fetch: Callable[[], T], stall_timeout_s: float, on_progress: Callable[[DownloadProgress], None]
) -> T:
    """What `body` returns, which downloads. It runs in a fork: the hub's library starts threads, and may wait for ever.

    Raises StartError when it has failed, or stood still for `stall_timeout_s`, in each attempt.
    """

    def explained() -> T:
        try:
            return fetch()
        except Exception as error:  # of the hub, the network or the disk
            raise StartError(summarize_error(error)) from error

    def attempt() -> T:
        try:
            return run_in_fork(explained, "downloads", _DownloadMonitor(source, stall_timeout_s, on_progress).poll)
        except (StartError, RuntimeError) as error:
            log.warning("download_failed", repository=source.repository, reason=str(error))
            raise StartError(f"{source.repository} could not be downloaded to {source.repo_dir}: {error}") from error

    again = retry_if_exception_type(StartError)
    return Retrying(
        stop=stop_after_attempt(DOWNLOAD_ATTEMPTS), wait=wait_fixed(DOWNLOAD_RETRY_DELAY_S), retry=again, reraise=True
    )(attempt)


class _DownloadMonitor:
    """By what arrives in the cache: another program may download it, while this one waits for the lock."""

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
        """Raises StartError."""
        now, done = time.monotonic(), self._downloaded_bytes()
        if done == self._done_bytes:
            if now - self._changed_at > self._stall_timeout_s:
                raise StartError(f"nothing has arrived for {self._stall_timeout_s:g} s (--start-timeout)")
            return
        self._done_bytes, self._changed_at = done, now
        news = DownloadProgress(self._source.repository, done, self._total_bytes())
        self._on_progress(news)
        if now >= self._next_log_at:
            self._next_log_at = now + PROGRESS_LOG_INTERVAL_S
            log.info("downloading", repository=news.repository, bytes=done, total_bytes=news.total_bytes or None)

    def _downloaded_bytes(self) -> int:
        growing = (size for path, size in self._partial_files().items() if size != self._stale_partials.get(path))
        return sum(_file_sizes(self._snapshot_dir.glob("*.safetensors")).values()) + sum(growing)

    def _partial_files(self) -> dict[Path, int]:
        return _file_sizes(self._source.repo_dir.glob("blobs/*.incomplete"))

    def _total_bytes(self) -> int:
        try:
            return int(indexed_bytes(self._snapshot_dir))
        except ConfigError:
            return 0


def _file_sizes(paths: Iterable[Path]) -> dict[Path, int]:
    sizes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # it is complete by now
            status = path.stat()
            sizes[path] = min(status.st_size, status.st_blocks * 512 or status.st_size)  # it may have holes
    return sizes


@dataclass(frozen=True)
class _Snapshot:
    """`directory` can stand for the repository that `config` names in its `field`, for as long as it has `files`."""

    config: ModelConfig
    field: str
    directory: str
    files: tuple[Path, ...]


class HubSnapshots:
    """Of the models of a deployment. Raises StartError where one cannot be downloaded."""

    def __init__(self, stall_timeout_s: float, on_progress: Callable[[DownloadProgress], None]) -> None:
        """`stall_timeout_s`: for how long a download may stand still. `tell` hears how far it is."""
        self._stall_timeout_s, self._on_progress = stall_timeout_s, on_progress
        self._snapshots: list[_Snapshot] = []

    def add_model(self, config: ModelConfig, load_config: LoadConfig) -> str:
        """Returns the directory of its weights, empty if it is not known. Raises as `check_checkpoint_complete` does,
        too."""
        if os.path.isdir(config.model):
            check_checkpoint_complete(config.model, load_config)
            return str(config.model)
        if load_config.load_format not in SAFETENSORS_LOAD_FORMATS or envs.VLLM_USE_MODELSCOPE:
            return ""
        source = HubSource(config.model, config.revision, load_config.download_dir)

        def fetch() -> tuple[str, str]:
            texts = _download_metadata(source, config)
            with override_attrs(load_config, ignore_patterns=_ignore_patterns(source, texts, load_config)):
                return texts, find_weights(source.repository, source.commit, load_config)[0]

        texts, weights = download_with_retry(source, fetch, self._stall_timeout_s, self._on_progress)
        check_checkpoint_complete(weights, load_config)
        self._add(config, "model", texts)
        return weights

    def add_tokenizer(self, config: ModelConfig, load_config: LoadConfig) -> str:
        """After its model: vLLM chooses a tokenizer by the weights that lie beside it. Returns its place on this host,
        empty if processes will not read it from there."""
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

    def use_local_paths(self) -> None:
        """Have the configurations name directories, in a process that is about to read them.

        If somebody has cleaned the cache, vLLM downloads the same commit again.
        """
        for snapshot in self._snapshots:
            if missing := [str(file) for file in snapshot.files if not file.exists()]:
                log.warning("snapshot_gone", missing=missing[0], hint="it comes from the hub again")
            else:
                setattr(snapshot.config, snapshot.field, snapshot.directory)

    def _add(self, config: ModelConfig, field: str, directory: str) -> str:
        if directory and config.code_revision is None:
            self._snapshots.append(_Snapshot(config, field, directory, tuple(Path(directory).iterdir())))
            return directory
        reason = "--code-revision names other files" if directory else f"no directory here can stand for the {field}"
        hint = "a process that starts again needs the hub, unless you serve a directory"
        log.warning("no_snapshot", repository=getattr(config, field), reason=reason, hint=hint)
        return ""


def _download_metadata(source: HubSource, config: ModelConfig) -> str:
    """The directory with all but the weights; empty if they cannot be had."""
    found: str = get_non_weight_snapshot_path(source.repository, source.commit, source.cache_dir, config.hf_token)
    return "" if found == source.repository else found


def _ignore_patterns(source: HubSource, metadata_dir: str, load_config: LoadConfig) -> list[str]:
    """Patterns of files that are not downloaded. Some repositories have all weights twice, and vLLM goes by their index
    on the branch `main` only."""
    given = load_config.ignore_patterns
    ignored = [given] if isinstance(given, str) else list(given)
    if metadata_dir and (indexed := indexed_files(Path(metadata_dir))):
        found = list_filtered_repo_files(source.repository, [WEIGHT_FILES], source.commit)
        preferred = load_config.load_format in ("auto", "mistral")  # Mistral's files, which have an index of their own
        others = (name for name in found if name not in indexed and not (preferred and name.startswith("consolidated")))
        ignored += map(glob.escape, others)
    return ignored


def _has_same_tokenizer(directory: str, config: ModelConfig) -> bool:
    """Some are chosen by the name of their repository, or by its list of files."""
    try:
        named = cached_tokenizer_from_config(config)
        with override_attrs(config, tokenizer=directory):
            return type(cached_tokenizer_from_config(config)).__name__ == type(named).__name__
    except Exception as error:  # its code may raise anything. That is no fault of the download, and ranks tell of it
        log.debug("tokenizer_not_compared", reason=str(error))
        return False


HUB_TIMEOUT_S: Final = 15.0


class _CacheOnlyHfApi(HfApi):
    """Offline vLLM sees no files at all, and by these it tells the format of a model and of its tokenizer."""

    def list_repo_files(self, repo_id: str, *, revision: str | None = None, **_: Any) -> list[str]:
        try:
            return [file.path for file in get_cached_repo_tree(repo_id, revision=revision)]
        except CachedRepoTreeNotFoundError:  # an older library has filled the cache, or none has
            config = try_to_load_from_cache(repo_id, "config.json", revision=revision)
            return os.listdir(os.path.dirname(config)) if isinstance(config, str) else []


def use_cache_if_hub_down(args: Namespace) -> None:
    """For this process and its forks. Raises StartError if the cache does not know the model either."""
    if os.path.exists(args.model) or constants.HF_HUB_OFFLINE or envs.VLLM_USE_MODELSCOPE:
        return
    if not (reason := _probe_hub(args)):
        return
    cache = _CacheOnlyHfApi()
    if not cache.list_repo_files(args.model, revision=args.revision):
        raise StartError(
            f"{args.model} is no directory, the hub cannot be asked for it ({reason}), and the cache in "
            f"{constants.HF_HUB_CACHE} does not have it"
        )
    log.warning("model_hub_down", repository=args.model, reason=reason, hint="the model comes from the cache")
    patches.apply("config.hub_outage", constants, HF_HUB_OFFLINE=True)
    patches.apply("config.hub_outage", repo_utils, _hf_api=cache)


def _probe_hub(args: Namespace) -> str:
    """Empty if the hub answers, be it with a refusal: vLLM tells of that."""
    try:
        repo_utils.hf_api().model_info(args.model, revision=args.revision, timeout=HUB_TIMEOUT_S, token=args.hf_token)
    except HFValidationError:
        return ""
    except HfHubHTTPError as error:
        status = error.response.status_code
        is_down = status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
        return f"status {status}" if is_down else ""
    except Exception as error:  # of whichever library of HTTP this version has
        return summarize_error(error)
    return ""
