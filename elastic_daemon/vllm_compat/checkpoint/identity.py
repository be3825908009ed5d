"""All processes read the checkpoint that the daemon was started with, wherever links and branches lead later.

Whether checkpoints on several hosts are the same, without reading all of them: copies differ in their dates.

Of each tensor a few kilobytes are read. Another training changes all weights of a tensor at least a little.

Which checkpoint this daemon serves, so that whoever reads it later can tell whether it is still the same one.

A path is no identity: a link may be turned to another directory, and files may be written anew. Ranks that hold weights
of two checkpoints answer wrongly, and nothing else tells. So the identity is taken once, when the daemon starts, and
whoever reads the checkpoint after that compares: a rank that comes back, a repair, a verification, a new front end.
"""

from __future__ import annotations

import hashlib
import os
from argparse import Namespace
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from elastic_daemon.errors import StartError
from elastic_daemon.model_size.file_identity import (
    METADATA_FILES,
    WEIGHT_FILES,
    FileIdentities,
    describe_mismatch,
    describe_read_error,
    identify_file,
    identify_files,
    matches_any,
)
from elastic_daemon.model_size.safetensors_io import Extent, read_ahead, read_safetensors_header


class CheckpointChangedError(StartError):
    """What is there now is not what the daemon serves, or is not there."""


@dataclass(frozen=True)
class CheckpointIdentity:
    """`directory` has no links in it. `files`: those that a model is made of."""

    directory: str
    files: FileIdentities

    def verify_metadata(self) -> None:
        """As `verify_all`, of all but the weights."""
        self._verify(METADATA_FILES)

    def verify_all(self) -> None:
        """Raises CheckpointChanged unless all files are as they were."""
        self._verify((WEIGHT_FILES, *METADATA_FILES))

    def verify_file(self, path: str) -> None:
        """Raises CheckpointChanged unless this file is as it was. Takes microseconds: before and after each read."""
        name = os.path.basename(path)
        known = self.files.get(name)
        try:
            found = identify_file(path, known)
        except OSError as error:
            raise CheckpointChangedError(describe_read_error(path, error)) from error
        if found is not known and (
            what := describe_mismatch(self.directory, {name: known} if known else {}, {name: found})
        ):
            raise CheckpointChangedError(what)

    def _verify(self, patterns: tuple[str, ...]) -> None:
        found = identify_checkpoint(self.directory, patterns)
        if found.directory != self.directory:
            raise CheckpointChangedError(
                f"the checkpoint in {self.directory} is not the one that this daemon serves: it leads to "
                f"{found.directory} now; put it back, or restart the daemon to serve what is there now"
            )
        expected = {name: file for name, file in self.files.items() if matches_any(name, patterns)}
        if what := describe_mismatch(self.directory, expected, found.files):
            raise CheckpointChangedError(what)


def identify_checkpoint(
    directory: str, patterns: Iterable[str] = (WEIGHT_FILES, *METADATA_FILES)
) -> CheckpointIdentity:
    """What is there now. Raises CheckpointChanged when it cannot be read."""
    try:
        resolved = os.path.realpath(directory, strict=True)
        return CheckpointIdentity(resolved, identify_files(resolved, patterns))
    except OSError as error:
        raise CheckpointChangedError(describe_read_error(directory, error)) from error


SAMPLE_BYTES: Final = 4096


def compute_content_digest(directory: str) -> str:
    """The same for copies, and for nothing else. Raises CheckpointChanged when it cannot be read."""
    digest = hashlib.sha256()
    for name, file in identify_checkpoint(directory).files.items():
        digest.update(f"{name} {file.size} {file.digest}\n".encode())
        if name.endswith(WEIGHT_FILES.removeprefix("*")):
            try:
                _hash_samples(os.path.join(directory, name), digest)
            except (OSError, ValueError) as error:
                raise CheckpointChangedError(f"the checkpoint cannot be read: {name}: {error}") from error
    return digest.hexdigest()[:32]


def _hash_samples(path: str, digest: hashlib._Hash) -> None:
    """The storage is asked for all at once: a large model has a hundred thousand tensors, and one round trip after the
    other would outlast the wait for further hosts."""
    tensors = sorted((one.extent for one in read_safetensors_header(path).values()), key=lambda one: one.offset)
    read_ahead(samples := [_middle_extent(tensor) for tensor in tensors])
    with open(path, "rb", buffering=0) as file:
        for sample in samples:
            digest.update(os.pread(file.fileno(), sample.size, sample.offset))


def _middle_extent(tensor: Extent) -> Extent:
    size = min(SAMPLE_BYTES, tensor.size)
    return Extent(tensor.path, tensor.offset + (tensor.size - size) // 2, size)


def identify_from_args(arguments: Sequence[str]) -> CheckpointIdentity | None:
    """What lies where vLLM's flags say, before vLLM reads it; None: no directory of this host."""
    model = ""
    for flag, value in zip(arguments, [*arguments[1:], ""], strict=True):
        if flag == "--model":
            model = value
        elif flag.startswith("--model="):
            model = flag.removeprefix("--model=")
    return identify_checkpoint(model) if os.path.isdir(model) else None


def set_revision(args: Namespace, commit: str) -> None:
    """Have vLLM's flags name this commit of the model. Other repositories would take its revision for theirs."""
    if args.hf_config_path not in (None, args.model):
        return  # it has no flag for a revision of its own
    if args.tokenizer not in (None, args.model):
        args.tokenizer_revision = args.tokenizer_revision or args.revision or "main"
    elif args.tokenizer_revision == args.revision:
        args.tokenizer_revision = commit
    args.revision = commit


def pin_model(config: Any, expected: CheckpointIdentity | None) -> CheckpointIdentity | None:
    """Have `config`, vLLM's ModelConfig, name what is there now: a directory without links, or a commit of the hub.

    Returns the identity of the directory; None for a model of the hub, where a commit is one. `named`: what was there
    before `config` was made. Raises CheckpointChanged when something else is there by now.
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
    """The same for the ModelConfig of the model that drafts tokens, often a part of the other one.

    `serving`: that one, unless the drafts have a revision of their own.
    Nobody compares it later: whatever it drafts, the model that serves has the last word.
    """
    if os.path.isdir(config.model):
        config.model = os.path.realpath(config.model)
    elif (
        target_config is not None and config.model == target_config.model
    ):  # vLLM would follow the branch, on each host anew
        config.revision = target_config.revision
    else:
        config.revision = _resolve_commit(config.model, config.revision) or config.revision


def _resolve_commit(repository: str, revision: str | None) -> str | None:
    """Of the configuration that was read. If the hub has not told vLLM, it lies in the cache under that name."""
    from huggingface_hub import ResolvedRevision, try_to_load_from_cache

    if isinstance(revision, ResolvedRevision):
        return str(revision.resolved)
    found = try_to_load_from_cache(repository, "config.json", revision=revision)
    return Path(found).parent.name if isinstance(found, str) else None
