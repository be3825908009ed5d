"""Pin the checkpoint that the daemon started with, and detect any later change to it.

A path is not an identity: a symlink can be retargeted and files can be overwritten. Ranks with weights from two
checkpoints produce wrong output without any error. So the identity is recorded once at startup, and every later reader
(a restarted rank, a repair, a verification, a new front end) compares against it.
"""

import hashlib
import os
from argparse import Namespace
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from elastic_daemon.checkpoint.file_identity import (
    METADATA_FILES,
    WEIGHT_FILES,
    FileIdentities,
    describe_mismatch,
    describe_read_error,
    identify_file,
    identify_files,
    matches_any,
)
from elastic_daemon.checkpoint.safetensors_io import Extent, read_ahead, read_safetensors_header
from elastic_daemon.errors import StartError

SAMPLE_BYTES: Final = 4096


class CheckpointChangedError(StartError):
    """The checkpoint on disk is missing or differs from the one being served."""


@dataclass(frozen=True)
class CheckpointIdentity:
    """A checkpoint's resolved directory, and the identity of each model file in it."""

    directory: str
    files: FileIdentities

    def verify_metadata(self) -> None:
        """Verify all files except the weights."""
        self._verify(METADATA_FILES)

    def verify_all(self) -> None:
        """Raise CheckpointChangedError if any file has changed."""
        self._verify((WEIGHT_FILES, *METADATA_FILES))

    def verify_file(self, path: str) -> None:
        """Verify one file. This takes microseconds, so it can run before and after each read."""
        name = os.path.basename(path)
        known = self.files.get(name)
        try:
            current = identify_file(path, known)
        except OSError as error:
            raise CheckpointChangedError(describe_read_error(path, error)) from error
        expected = {name: known} if known else {}
        if current is not known and (mismatch := describe_mismatch(self.directory, expected, {name: current})):
            raise CheckpointChangedError(mismatch)

    def _verify(self, patterns: tuple[str, ...]) -> None:
        current = identify_checkpoint(self.directory, patterns)
        if current.directory != self.directory:
            raise CheckpointChangedError(
                f"the checkpoint in {self.directory} is not the one that this daemon serves: it now links to "
                f"{current.directory}; restore it, or restart the daemon to serve the new one"
            )
        expected = {name: file for name, file in self.files.items() if matches_any(name, patterns)}
        if mismatch := describe_mismatch(self.directory, expected, current.files):
            raise CheckpointChangedError(mismatch)


def identify_checkpoint(
    directory: str, patterns: Iterable[str] = (WEIGHT_FILES, *METADATA_FILES)
) -> CheckpointIdentity:
    """Return the identity of the files on disk. Raise CheckpointChangedError if they cannot be read."""
    try:
        resolved = os.path.realpath(directory, strict=True)
        return CheckpointIdentity(resolved, identify_files(resolved, patterns))
    except OSError as error:
        raise CheckpointChangedError(describe_read_error(directory, error)) from error


def compute_content_digest(directory: str) -> str:
    """Return a digest for comparing copies of a checkpoint across nodes, where modification times differ.

    It samples a few kilobytes of each tensor, since further training changes all of a tensor's weights slightly.
    """
    digest = hashlib.sha256()
    for name, file in identify_checkpoint(directory).files.items():
        digest.update(f"{name} {file.size} {file.digest}\n".encode())
        if name.endswith(WEIGHT_FILES.removeprefix("*")):
            try:
                _hash_samples(os.path.join(directory, name), digest)
            except (OSError, ValueError) as error:
                raise CheckpointChangedError(f"the checkpoint cannot be read: {name}: {error}") from error
    return digest.hexdigest()[:32]


def _hash_samples(path: str, digest: "hashlib._Hash") -> None:
    """Hash the middle of each tensor. The reads are issued at once: with 100,000 tensors, sequential round trips to
    network storage would exceed the timeout for joining nodes."""
    tensors = sorted((info.extent for info in read_safetensors_header(path).values()), key=lambda extent: extent.offset)
    read_ahead(samples := [_middle_extent(tensor) for tensor in tensors])
    with open(path, "rb", buffering=0) as file:
        for sample in samples:
            digest.update(os.pread(file.fileno(), sample.size, sample.offset))


def _middle_extent(tensor: Extent) -> Extent:
    size = min(SAMPLE_BYTES, tensor.size)
    return Extent(tensor.path, tensor.offset + (tensor.size - size) // 2, size)


def identify_from_args(arguments: Sequence[str]) -> CheckpointIdentity | None:
    """Identify the `--model` directory before vLLM reads it. Return None if the model is not a local directory."""
    model = ""
    for flag, value in zip(arguments, [*arguments[1:], ""], strict=True):
        if flag == "--model":
            model = value
        elif flag.startswith("--model="):
            model = flag.removeprefix("--model=")
    return identify_checkpoint(model) if os.path.isdir(model) else None


def set_revision(args: Namespace, commit: str) -> None:
    """Pin the model to a Hub commit, without applying that commit to a tokenizer from another repository."""
    if args.hf_config_path not in (None, args.model):
        return  # That repository has no revision flag of its own.
    if args.tokenizer not in (None, args.model):
        args.tokenizer_revision = args.tokenizer_revision or args.revision or "main"
    elif args.tokenizer_revision == args.revision:
        args.tokenizer_revision = commit
    args.revision = commit


def pin_model(config: Any, expected: CheckpointIdentity | None) -> CheckpointIdentity | None:
    """Pin a ModelConfig to a resolved directory or a Hub commit. Return the directory's identity, or None.

    `expected` is the identity from before `config` was built. Raises CheckpointChangedError if it no longer matches.
    """
    model, tokenizer = config.model, config.tokenizer
    if not os.path.isdir(model):
        revision = config.revision
        config.revision = _resolve_commit(model, revision) or revision
        if tokenizer == model and config.tokenizer_revision in (None, revision):
            config.tokenizer_revision = config.revision
        return None
    checkpoint = identify_checkpoint(model)
    if expected is not None and expected.directory == os.path.realpath(model):
        expected.verify_all()
    config.model = checkpoint.directory
    if isinstance(tokenizer, str) and os.path.isdir(tokenizer):
        config.tokenizer = os.path.realpath(tokenizer)
    return checkpoint


def pin_draft_model(config: Any, target_config: Any | None) -> None:
    """Pin the draft model's ModelConfig. `target_config` is None if the draft model has its own revision.

    The draft model is never verified later, because the target model checks every draft token.
    """
    if os.path.isdir(config.model):
        config.model = os.path.realpath(config.model)
    elif target_config is not None and config.model == target_config.model:
        # vLLM would resolve the branch again on each node.
        config.revision = target_config.revision
    else:
        config.revision = _resolve_commit(config.model, config.revision) or config.revision


def _resolve_commit(repository: str, revision: str | None) -> str | None:
    """Return the commit of the config that vLLM read. If it is unresolved, the cache directory's name gives it."""
    from huggingface_hub import ResolvedRevision, try_to_load_from_cache

    if isinstance(revision, ResolvedRevision):
        return str(revision.resolved)
    path = try_to_load_from_cache(repository, "config.json", revision=revision)
    return Path(path).parent.name if isinstance(path, str) else None
