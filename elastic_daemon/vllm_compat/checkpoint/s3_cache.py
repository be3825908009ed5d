"""Copy what the flags name in S3 to the Hugging Face cache, so that vLLM and all ranks see only local directories.

vLLM would stream the weights in every rank, and a recovery would then depend on the store. S3 replaces one object at a
time, so a changed prefix may hold parts of two uploads. The version that was last served therefore stays, until a
revision names another.
"""

import os
import re
import time
import uuid
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from elastic_daemon.checkpoint.identity import WEIGHT_FILES, list_briefly, matches_any
from elastic_daemon.checkpoint.size.estimate import INDEX_FILE, MISTRAL_INDEX_FILE, indexed_files
from elastic_daemon.errors import ConfigError, ElasticError, StartError
from elastic_daemon.settings.model_location import S3_SCHEME, check_model_location
from elastic_daemon.vllm_compat.checkpoint.download import HUB_TIMEOUT_S, METADATA_ONLY, download_with_retry
from elastic_daemon.vllm_compat.checkpoint.s3_client import DEFAULT_CONCURRENCY, S3Prefix, translate_errors
from elastic_daemon.vllm_compat.checkpoint.s3_snapshots import (
    LISTING_DIGITS,
    MANIFEST,
    Objects,
    S3Source,
    Snapshot,
    describe_snapshot,
    download_files,
    is_intact,
    name_listing,
    read_snapshot,
)
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.wire.zygote_messages import DownloadProgress
from watchdog.system.runtime_dir import can_create_dir

log = structlog.get_logger(__name__)

CONFIG_FILES: Final = ("config.json", "params.json")

MISTRAL_FORMAT: Final = "-mistral"
"""Each selection of a version's files has its own snapshot, which must not grow while a daemon serves it."""


@dataclass(frozen=True)
class _Wanted:
    """`flag` is how a user names a revision, and `revision` its value. `pins` are from other nodes, and override it."""

    source: S3Source
    variant: str
    flag: str
    revision: str
    pins: tuple[str, ...]


@dataclass
class S3Cache:
    """Downloads from S3. `stall_timeout_s` and `on_progress` are those of `download_with_retry`.

    `content` is the model's commit on another node, if the head has none of the weights. `localize` sets it to that of
    this node, and fills the remaining fields.
    """

    stall_timeout_s: float = 600.0
    on_progress: Callable[[DownloadProgress], None] = lambda _: None
    with_weights: bool = True
    content: str = ""
    commit: str = ""
    warnings: list[str] = field(default_factory=list)
    _concurrency: int = DEFAULT_CONCURRENCY

    def localize(self, args: Namespace, commit: str) -> str:
        """Replace the URLs in `args` with directories. Return the model's commit, or "" if it is not in S3.

        `commit` pins the model. This precedes vLLM's validation, which reads the headers of some weight files.
        """
        if "://" in (args.spec_model or ""):  # only this form takes a revision
            args.speculative_config = (args.speculative_config or {}) | {"model": args.spec_model}
            args.spec_model = None
        url, flags, speculative = args.model, vars(args), args.speculative_config or {}
        self._concurrency = _take_streamer_options(args)
        weights = "" if self.with_weights else METADATA_ONLY

        def fetch(holder: dict[str, Any], name: str, variant: str, key: str, flag: str, *pins: str) -> str:
            if "://" not in (location := holder.get(name) or ""):
                return ""
            check_model_location(location)
            if not re.fullmatch(r"([0-9a-f]{7,40})?", revision := str(holder.get(key) or "").lower()):
                raise ConfigError(f"{flag} {holder[key]}: for {location}, give 7 to 40 digits of a commit")
            source = S3Source(location, None, args.download_dir)
            directory, found = self._fetch(_Wanted(source, variant, flag, revision, tuple(filter(None, pins))))
            holder |= {name: str(directory)} | ({key: None} if revision else {})
            return found

        variant = MISTRAL_FORMAT if "mistral" in (args.load_format, args.config_format) and not weights else weights
        if found := fetch(flags, "model", variant, "revision", "--revision", self.content, commit):
            if not (args.hf_config_path or any(Path(args.model, name).exists() for name in CONFIG_FILES)):
                raise StartError(f"{url} is incomplete: it lacks config.json")
            args.served_model_name, self.commit = args.served_model_name or [url], commit or found
        self.content = found if self.with_weights else ""
        for holder, name, variant, key, flag in (
            (flags, "tokenizer", METADATA_ONLY, "tokenizer_revision", "--tokenizer-revision"),
            (speculative, "model", weights, "revision", "--speculative-config.revision"),
            (flags, "hf_config_path", METADATA_ONLY, "", ""),
        ):
            if found and (holder.get(name) or "").rstrip("/") == url.rstrip("/") and not holder.get(key):
                holder[name] = args.model
            else:
                fetch(holder, name, variant, key, flag)
        return self.commit

    def _fetch(self, wanted: _Wanted) -> tuple[Path, str]:
        """Return an intact snapshot and its commit. Raise ElasticError."""
        variant, repo_dir = wanted.variant, wanted.source.repo_dir
        ref, snapshots = repo_dir / f"refs/main{variant}", repo_dir / "snapshots"
        required = wanted.pins or tuple(filter(None, [wanted.revision]))
        if not required and wanted.flag and ref.exists() and (served := read_snapshot(snapshots / ref.read_text())):
            required = (served.commit,)
        copies = sorted(snapshots.glob("?" * LISTING_DIGITS + variant), key=os.path.getmtime, reverse=True)
        for directory in copies:
            if (
                (snapshot := read_snapshot(directory))
                and (any(map(snapshot.is_named, required[:1])) or not wanted.flag)
                and run_in_fork(partial(is_intact, directory, snapshot), "checks the model")
                and (wanted.revision or self._may_keep(wanted, snapshot))
            ):
                break
        else:
            directory, snapshot = self._download(wanted, required)
        if can_create_dir(ref.parent) and not (ref.exists() and ref.read_text() == directory.name):
            _write_atomically(ref, directory.name.encode())
        return directory, snapshot.commit

    def _may_keep(self, wanted: _Wanted, snapshot: Snapshot) -> bool:
        """Compare a copy with the store, and warn if it may be outdated. A lone config.json is replaced instead."""
        url = wanted.source.repository
        try:
            objects = _list_files(url)
        except ElasticError as error:
            event, reason = "model_hub_down", f"{error}; this node's copy is served, and may be outdated"
        else:
            if not (changes := snapshot.find_changes(objects)) or not wanted.flag:
                return not changes
            event, reason = (
                "model_version_kept",
                f"{url} has changed ({list_briefly(changes)}), and the earlier version is served. When the upload is "
                f"complete, restart with {wanted.flag} {name_listing(objects)}",
            )
        log.warning(event, repository=url, reason=reason)
        self.warnings.append(reason)
        return True

    def _download(self, wanted: _Wanted, required: tuple[str, ...]) -> tuple[Path, Snapshot]:
        """Download the store's version, which must have one of the `required` names."""
        url, variant = wanted.source.repository, wanted.variant
        if not (objects := _list_files(url)):
            raise ConfigError(f"{url} has no model files: name the prefix that has config.json directly below it")
        source = replace(wanted.source, commit=name_listing(objects) + variant)

        def download(names: list[str]) -> Snapshot:
            sized = replace(source, total_bytes=sum(objects[name].size for name in names))
            fetch = partial(download_files, source, objects, names, self._concurrency)
            download_with_retry(sized, fetch, self.stall_timeout_s, self.on_progress)
            return describe_snapshot(source.directory, objects, names)

        snapshot = download(metadata := [name for name in objects if not matches_any(name, [WEIGHT_FILES])])
        possible = [name for name in required if snapshot.commit[LISTING_DIGITS:].startswith(name[LISTING_DIGITS:])]
        if variant == METADATA_ONLY and (commits := [name for name in possible if len(name) == len(snapshot.commit)]):
            snapshot = msgspec.structs.replace(snapshot, commit=commits[0])  # the nodes with the weights check the rest
        elif variant != METADATA_ONLY and (possible or not required):
            indexed = indexed_files(source.directory, MISTRAL_INDEX_FILE if variant else INDEX_FILE)
            if not (weights := sorted(indexed or objects.keys() - metadata)):
                raise ConfigError(f"{url} has no weights in safetensors format")
            if missing := [name for name in weights if name not in objects]:
                raise StartError(f"{url} is incomplete: it lacks {list_briefly(missing)} of its index")
            snapshot = download([*metadata, *weights])
        if required and not any(map(snapshot.is_named, possible)):
            raise StartError(
                f"{url} does not have version {required[-1]}, and this node has no intact copy of it. Restore its "
                f"objects, or if their upload is complete, restart all nodes with {wanted.flag} {snapshot.listing}"
            )
        _write_atomically(source.directory / MANIFEST, msgspec.json.encode(snapshot))
        return source.directory, snapshot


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


def _list_files(url: str) -> Objects:
    deadline = time.monotonic() + HUB_TIMEOUT_S

    def check_deadline() -> None:
        if time.monotonic() > deadline:
            raise StartError(f"no response for {HUB_TIMEOUT_S:g} s")

    try:
        return run_in_fork(translate_errors()(lambda: S3Prefix(url).list_versions()), "lists the model", check_deadline)
    except ElasticError as error:
        raise type(error)(f"{url} cannot be listed: {error}") from error


def _write_atomically(path: Path, contents: bytes) -> None:
    """The state directory's function would hide the file from other users of the cache."""
    path.parent.mkdir(exist_ok=True)
    with (temporary := path.with_name(f".{uuid.uuid4().hex}")).open("wb", buffering=0) as file:
        file.write(contents)
        os.fsync(file.fileno())
    temporary.replace(path)
