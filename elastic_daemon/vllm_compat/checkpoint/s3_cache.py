"""Copy what the flags name in S3 to the Hugging Face cache, so that vLLM and all ranks see only local directories.

vLLM would stream the weights in every rank, and a recovery would then depend on the store. A digest of the objects'
names, sizes and ETags takes the place of a Hub commit, so that nodes and replicas agree on it in the same way.
"""

import hashlib
import json
import os
import re
import time
import uuid
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from filelock import FileLock
from huggingface_hub import constants

from elastic_daemon.checkpoint.file_identity import MAX_LISTED_FILES, WEIGHT_FILES, matches_any
from elastic_daemon.checkpoint.size.estimate import INDEX_FILE, MISTRAL_INDEX_FILE, indexed_files
from elastic_daemon.errors import ConfigError, ElasticError, StartError
from elastic_daemon.settings.model_location import S3_SCHEME, check_model_location
from elastic_daemon.vllm_compat.checkpoint.download import HUB_TIMEOUT_S, METADATA_ONLY, HubSource, download_with_retry
from elastic_daemon.vllm_compat.checkpoint.s3_client import (
    CHANGED_MESSAGE,
    DEFAULT_CONCURRENCY,
    S3Object,
    S3Prefix,
    StoreUnavailableError,
    translate_errors,
)
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.wire.zygote_messages import DownloadProgress
from watchdog.system.runtime_dir import can_create_dir

log = structlog.get_logger(__name__)

COMMIT_PATTERN: Final = re.compile(r"[0-9a-f]{40}")
MANIFEST: Final = ".complete"
"""Has the size of each file of a snapshot. It is written last."""

CONFIG_FILES: Final = ("config.json", "params.json")

MISTRAL_FORMAT: Final = "-mistral"
"""Each selection of a commit's files has its own snapshot, which must not grow while a daemon serves it."""


class S3Source(HubSource):
    """`repository` is the URL, and `commit` the name of the snapshot."""

    @property
    def repo_dir(self) -> Path:
        url = self.repository.rstrip("/")
        name = re.sub(r"[^a-zA-Z0-9]+", "-", url.removeprefix(S3_SCHEME))[-64:].strip("-")
        return Path(self.cache_dir or constants.HF_HUB_CACHE).expanduser() / f"models--s3--{name}-{_digest(url)[:8]}"


@dataclass(frozen=True)
class S3Cache:
    """Downloads from S3. `stall_timeout_s` and `on_progress` are those of `download_with_retry`."""

    stall_timeout_s: float = 600.0
    on_progress: Callable[[DownloadProgress], None] = lambda _: None
    with_weights: bool = True

    def localize(self, args: Namespace, commit: str) -> str:
        """Replace the URLs in `args` with directories. Return the model's commit, or "" if it is not in S3.

        `commit` pins the model. This precedes vLLM's validation, which reads the headers of some weight files.
        """
        url, speculative = args.model, args.speculative_config or {}
        concurrency = _take_streamer_options(args)
        weights = "" if self.with_weights else METADATA_ONLY
        variant = MISTRAL_FORMAT if "mistral" in (args.load_format, args.config_format) else weights

        def fetch(holder: dict[str, str], field: str, variant: str, pinned: str = "") -> str:
            if "://" not in (location := holder.get(field) or ""):
                return ""
            check_model_location(location)
            snapshot = self.fetch(S3Source(location, None, args.download_dir), variant, pinned, concurrency)
            holder[field] = str(snapshot)
            return snapshot.name.removesuffix(variant)

        revision = args.revision if COMMIT_PATTERN.fullmatch(args.revision or "") else ""
        if commit := fetch(vars(args), "model", variant, commit or revision):
            if not (args.hf_config_path or any(Path(args.model, name).exists() for name in CONFIG_FILES)):
                raise StartError(f"{url} is incomplete: it lacks config.json")
            args.served_model_name, args.revision = args.served_model_name or [url], None
        for holder, field, files in (
            (vars(args), "tokenizer", METADATA_ONLY),
            (vars(args), "hf_config_path", METADATA_ONLY),
            (speculative, "model", weights),
            (vars(args), "spec_model", weights),
        ):
            if commit and (holder.get(field) or "").rstrip("/") == url.rstrip("/"):
                holder[field] = args.model
            else:
                fetch(holder, field, files)
        return commit

    def fetch(self, source: S3Source, variant: str = "", pinned: str = "", concurrency: int = 1) -> Path:
        """Return a complete snapshot of the commit `pinned`, or else of the current objects. Raise ElasticError."""
        url, snapshots, ref = source.repository, source.repo_dir / "snapshots", source.repo_dir / f"refs/main{variant}"
        cached = _find_complete(snapshots, pinned + variant if pinned else _read_ref(ref))
        if cached and pinned:
            return cached
        if cached and not can_create_dir(snapshots):
            log.warning("model_cache_read_only", repository=url, hint="serving the cached commit")
            return cached
        try:
            objects = _list_files(url)
        except StoreUnavailableError as error:
            if not cached:
                raise StartError(f"{url} is unreachable ({error}), and is not cached in {source.repo_dir}") from error
            log.warning("model_hub_down", repository=url, reason=str(error), hint="serving the cached model")
            return cached
        except ElasticError as error:
            raise type(error)(f"{url} cannot be listed: {error}") from error
        if not objects:
            raise ConfigError(f"{url} has no model files: name the prefix that has config.json directly below it")
        if pinned not in ("", commit := _digest(sorted(objects.items()))):
            raise StartError(
                f"{url} has changed: its objects are commit {commit}, but {pinned} is required, and is not cached on "
                f"this node; restore them, or restart all nodes with --revision {commit} to serve the new ones"
            )
        snapshot = snapshots / (commit + variant)
        if not _find_complete(snapshots, snapshot.name):
            self._fill(replace(source, commit=snapshot.name), objects, variant, concurrency)
        if cached != snapshot:
            _write_atomically(ref, snapshot.name)
        return snapshot

    def _fill(self, source: S3Source, objects: Mapping[str, S3Object], variant: str, concurrency: int) -> None:
        def download(names: list[str]) -> None:
            sized = replace(source, total_bytes=sum(objects[name].size for name in names))
            fetch = partial(_download_files, source, objects, names, concurrency)
            download_with_retry(sized, fetch, self.stall_timeout_s, self.on_progress)

        snapshot = source.repo_dir / "snapshots" / str(source.commit)
        download(names := [name for name in objects if not matches_any(name, [WEIGHT_FILES])])
        if variant != METADATA_ONLY:
            indexed = indexed_files(snapshot, MISTRAL_INDEX_FILE if variant == MISTRAL_FORMAT else INDEX_FILE)
            if not (weights := sorted(indexed or objects.keys() - names)):
                raise ConfigError(f"{source.repository} has no weights in safetensors format")
            if missing := [name for name in weights if name not in objects][:MAX_LISTED_FILES]:
                raise StartError(f"{source.repository} is incomplete: it lacks {', '.join(missing)} of its index")
            download(weights)
            names += weights
        _write_atomically(snapshot / MANIFEST, json.dumps({name: objects[name].size for name in names}))


def _take_streamer_options(args: Namespace) -> int:
    """Turn the flags for the Run:ai Model Streamer into those of the default loader. Return the concurrency."""
    options, concurrency = args.model_loader_extra_config, DEFAULT_CONCURRENCY
    if args.load_format.lower() == "runai_streamer":
        args.load_format = "safetensors"
    elif not args.model.startswith(S3_SCHEME):
        return concurrency
    value = options.pop("concurrency", os.environ.get("RUNAI_STREAMER_CONCURRENCY") or concurrency)
    if not re.fullmatch(r"[1-9]\d*", str(value)):
        raise ConfigError("--model-loader-extra-config concurrency, RUNAI_STREAMER_CONCURRENCY: expected 1 or more")
    for name in ("distributed", "memory_limit"):
        if options.pop(name, None) is not None:
            warn_ignored(f"--model-loader-extra-config {name}", "ranks read the weights from a local directory")
    return int(value)


def _list_files(url: str) -> dict[str, S3Object]:
    deadline = time.monotonic() + HUB_TIMEOUT_S

    def check_deadline() -> None:
        if time.monotonic() > deadline:
            raise StoreUnavailableError(f"no response for {HUB_TIMEOUT_S:g} s")

    return run_in_fork(translate_errors()(lambda: S3Prefix(url).list_files()), "lists the model", check_deadline)


@translate_errors()
def _download_files(source: S3Source, objects: Mapping[str, S3Object], names: Iterable[str], concurrency: int) -> None:
    """Link the files into the snapshot, and download those that no earlier attempt or commit has left."""
    prefix, repo_dir = S3Prefix(source.repository, concurrency, is_patient=True), source.repo_dir
    for name in names:
        blob = repo_dir / "blobs" / _digest((name, *objects[name]))
        link = repo_dir / "snapshots" / str(source.commit) / name
        for path in (blob, link):
            path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(repo_dir.parent / ".locks" / repo_dir.name / f"{blob.name}.lock", mode=0o664):
            if not blob.exists() or blob.stat().st_size != objects[name].size:
                with (partial_file := blob.with_suffix(f".{uuid.uuid4().hex}.incomplete")).open("wb") as file:
                    prefix.download(name, objects[name], file)
                    os.fsync(file.fileno())
                partial_file.replace(blob)
            with suppress(FileExistsError):
                link.symlink_to(os.path.relpath(blob, link.parent))
    if prefix.list_files() != objects:  # An upload has replaced a file that was already here, or has added one.
        raise StartError(CHANGED_MESSAGE)


def _find_complete(snapshots: Path, name: str) -> Path | None:
    with suppress(OSError, ValueError):
        sizes = json.loads((snapshots / name / MANIFEST).read_bytes())
        if all((snapshots / name / file).stat().st_size == size for file, size in sizes.items()):
            return snapshots / name
    return None


def _read_ref(ref: Path) -> str:
    with suppress(OSError, ValueError):
        return ref.read_text()
    return ""


def _write_atomically(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    (temporary := path.with_name(f".{uuid.uuid4().hex}")).write_text(text)
    temporary.replace(path)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:40]
