"""The versions of one S3 prefix in the Hugging Face cache.

A version has two names. Its *commit* derives from the contents of the files that the model uses, so it is the same in
any store. Its *listing* derives from their sizes, ETags and dates, and names a version that is not yet downloaded.
"""

import contextlib
import os
import re
import threading
import uuid
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec
from filelock import FileLock
from huggingface_hub import constants

from elastic_daemon.checkpoint.identity import METADATA_FILES, WEIGHT_FILES, digest_value, list_model_files, matches_any
from elastic_daemon.errors import StartError
from elastic_daemon.settings.model_location import S3_SCHEME
from elastic_daemon.vllm_compat.checkpoint.blobs import HASHING_THREADS, hash_blob, mark_intact, remove_damaged_files
from elastic_daemon.vllm_compat.checkpoint.download import HubSource
from elastic_daemon.vllm_compat.checkpoint.s3_client import (
    CHANGED_MESSAGE,
    SAMPLE_SEPARATOR,
    S3Object,
    S3Prefix,
    is_versioned,
    translate_errors,
)

MANIFEST: Final = ".complete"
"""A snapshot's `Snapshot`, which is written last."""
LISTING_DIGITS: Final = 28
"""A commit's other digits cover only the metadata files, so that a head without the weights can check its own."""

Objects = Mapping[str, S3Object]


class S3Source(HubSource):
    """`repository` is the URL, and `commit` the name of a snapshot's directory."""

    @property
    def repo_dir(self) -> Path:
        url = self.repository.rstrip("/")
        name = re.sub(r"[^a-zA-Z0-9]+", "-", url.removeprefix(S3_SCHEME))[-64:].strip("-")
        cache = Path(self.cache_dir or constants.HF_HUB_CACHE).expanduser()
        return cache / f"models--s3--{name}-{digest_value(url)[:8]}"

    @property
    def directory(self) -> Path:
        return self.repo_dir / "snapshots" / str(self.commit)


class Snapshot(msgspec.Struct, frozen=True):
    """`blobs` has the SHA-256 of each file, and `objects` what the store listed for those that the model uses."""

    commit: str
    listing: str
    blobs: dict[str, str]
    objects: dict[str, S3Object]

    def is_named(self, revision: str) -> bool:
        return self.commit.startswith(revision) or self.listing.startswith(revision[:LISTING_DIGITS])

    def find_changes(self, objects: Objects) -> list[str]:
        """Return the files that the store now lists differently. Those with only a new date come last."""
        names = {*self.objects, *(name for name in objects if matches_any(name, METADATA_FILES))}
        changed = sorted(name for name in names if not _is_same(self.objects.get(name), objects.get(name)))
        return sorted(changed, key=lambda name: objects.get(name, ())[:2] == self.objects.get(name, ())[:2])


def _is_same(stored: S3Object | None, listed: S3Object | None) -> bool:
    """The manifest of an earlier release has no samples."""
    if stored is None or listed is None:
        return False
    return stored in (listed, listed._replace(modified=listed.modified.partition(SAMPLE_SEPARATOR)[0]))


def name_listing(objects: Objects) -> str:
    used = filter(is_versioned, objects)
    return digest_value([(name, *objects[name]) for name in sorted(used)])[:LISTING_DIGITS]


def describe_snapshot(directory: Path, objects: Objects, names: Iterable[str]) -> Snapshot:
    """Describe the downloaded `names`. Without weights, the listing stands for them."""
    blobs = {name: (directory / name).readlink().name for name in names}
    metadata = sorted({*list_model_files(directory, METADATA_FILES), *(name for name in blobs if "/" in name)})
    weights = sorted(name for name in blobs if matches_any(name, [WEIGHT_FILES]))
    listing, tail = name_listing(objects), digest_value([(name, blobs[name]) for name in metadata])
    head = digest_value([tail, *((name, blobs[name]) for name in weights)]) if weights else listing
    used = *metadata, *(weights or (name for name in objects if matches_any(name, [WEIGHT_FILES])))
    return Snapshot((head[:LISTING_DIGITS] + tail)[:40], listing, blobs, {name: objects[name] for name in used})


def read_snapshot(directory: Path) -> Snapshot | None:
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((directory / MANIFEST).read_bytes(), type=Snapshot)
    return None


def is_intact(directory: Path, snapshot: Snapshot) -> bool:
    """Remove what is damaged, so that a download replaces it. Call this in a fork."""
    try:
        remove_damaged_files(directory / name for name in snapshot.blobs)
        return all((directory / name).resolve(strict=True).name == blob for name, blob in snapshot.blobs.items())
    except OSError:
        return False


@translate_errors()
def download_files(source: S3Source, objects: Objects, names: Iterable[str], concurrency: int) -> None:
    """Link the files into the snapshot, and download those that no earlier attempt or version has left intact."""
    prefix, repo_dir = S3Prefix(source.repository, concurrency, is_patient=True), source.repo_dir
    downloading = threading.Lock()  # one file at a time, while the earlier ones are hashed

    def download(name: str) -> None:
        known = repo_dir / "objects" / digest_value((name, *objects[name]))[:40]
        with FileLock(repo_dir.parent / ".locks" / repo_dir.name / f"{known.name}.lock", mode=0o664):
            if remove_damaged_files([known]) or not known.exists():
                (repo_dir / "blobs").mkdir(parents=True, exist_ok=True)
                with (partial := repo_dir / f"blobs/{known.name}.{uuid.uuid4().hex}.incomplete").open("wb") as file:
                    with downloading:
                        prefix.download(name, objects[name], file)
                    os.fsync(file.fileno())
                if prefix.is_damaged(name, objects, partial):
                    partial.unlink()
                    raise StartError(f"{name} was damaged in transit: it does not have the MD5 that the store lists")
                _link(known, partial.replace(partial.with_name(hash_blob(partial))))
            _link(source.directory / name, repo_dir / "blobs" / known.readlink().name)

    with ThreadPoolExecutor(HASHING_THREADS) as threads:
        list(threads.map(download, names))
    if name_listing(prefix.list_versions()) != name_listing(objects):
        raise StartError(CHANGED_MESSAGE)


def _link(link: Path, intact_blob: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    (temporary := link.with_name(f".{uuid.uuid4().hex}")).symlink_to(os.path.relpath(intact_blob, link.parent))
    mark_intact(temporary, intact_blob.stat().st_ctime_ns)
    temporary.replace(link)
