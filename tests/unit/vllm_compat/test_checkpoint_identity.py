"""Changes to the checkpoint after startup are detected."""

import io
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.checkpoint import file_identity
from elastic_daemon.vllm_compat.checkpoint.identity import (
    CheckpointChangedError,
    CheckpointIdentity,
    identify_checkpoint,
)
from tests.support.documents import ROOT

BUNDLED = ROOT / "elastic_daemon" / "models" / "tiny_moe"


@pytest.fixture
def model(tmp_path: Path) -> Path:
    shutil.copytree(BUNDLED, tmp_path / "v1")
    return tmp_path / "v1"


def overwrite(path: Path, content: bytes) -> None:
    """Overwrite a file in place, as `cp` does."""
    before = path.stat()
    path.write_bytes(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns + 1))


def test_unchanged_checkpoint_verifies(model: Path) -> None:
    checkpoint = identify_checkpoint(str(model))
    assert {"model.safetensors", "config.json", "tokenizer.json", "chat_template.jinja"} <= checkpoint.files.keys()
    (model / "README.md").write_text("other words")
    (model / "eval_results.json").write_text("{}")
    checkpoint.verify_all()
    checkpoint.verify_metadata()
    checkpoint.verify_file(str(model / "model.safetensors"))


def test_retargeted_symlink_does_not_affect_the_pinned_directory(tmp_path: Path, model: Path) -> None:
    shutil.copytree(model, tmp_path / "v2")
    current = tmp_path / "current"
    current.symlink_to("v1")
    checkpoint = identify_checkpoint(str(current))
    assert checkpoint.directory == str(model)
    current.unlink()
    current.symlink_to("v2")
    checkpoint.verify_all()
    assert identify_checkpoint(str(current)) != checkpoint


def flip_one_bit(model: Path) -> None:
    """Change the weights but keep the size and the header."""
    weights = (model / "model.safetensors").read_bytes()
    overwrite(model / "model.safetensors", weights[:-1] + bytes([weights[-1] ^ 1]))


@pytest.mark.parametrize(
    ("change", "message", "is_metadata"),
    [
        (flip_one_bit, r"model\.safetensors ", False),
        (lambda m: (m / "model.safetensors").unlink(), r"model\.safetensors ", False),
        (lambda m: shutil.copy(m / "model.safetensors", m / "more.safetensors"), r"more\.safetensors ", False),
        (lambda m: overwrite(m / "config.json", b"{}"), r"config\.json ", True),
        (lambda m: (m / "added_tokens.json").write_text("{}"), r"added_tokens\.json ", True),
        (lambda m: [f.unlink() for f in m.iterdir()], r"chat_template\.jinja .* \d more", True),
        (shutil.rmtree, r"/v1: No such file or directory", True),
    ],
    ids=["weights", "no weights", "more weights", "config", "tokenizer", "emptied", "away"],
)
def test_changed_file_is_named(model: Path, change: Callable[[Path], object], message: str, is_metadata: bool) -> None:
    checkpoint = identify_checkpoint(str(model))
    change(model)
    with pytest.raises(CheckpointChangedError, match=message):
        checkpoint.verify_all()
    if is_metadata:
        with pytest.raises(CheckpointChangedError, match=message):
            checkpoint.verify_metadata()
    else:
        checkpoint.verify_metadata()


def test_single_file_is_verified(model: Path) -> None:
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    flip_one_bit(model)
    with pytest.raises(CheckpointChangedError, match=r"model\.safetensors .*restart"):
        checkpoint.verify_file(str(weights))
    weights.unlink()
    with pytest.raises(CheckpointChangedError, match="No such file"):
        checkpoint.verify_file(str(weights))


def test_metadata_files_may_have_any_mtime(model: Path) -> None:
    checkpoint = identify_checkpoint(str(model))
    for name in ("config.json", "tokenizer.json"):
        os.utime(model / name, (1, 1))
    checkpoint.verify_metadata()
    checkpoint.verify_all()


@pytest.mark.parametrize("cut_ns", [123_456_700, 123_456_000, 123_000_000, 0])
def test_mtime_of_weights_may_lose_precision(model: Path, cut_ns: int) -> None:
    weights, second_ns = model / "model.safetensors", 1_700_000_000 * 10**9
    os.utime(weights, ns=(0, second_ns + 123_456_789))
    checkpoint = identify_checkpoint(str(model))
    os.utime(weights, ns=(0, second_ns + cut_ns))
    checkpoint.verify_all()
    checkpoint.verify_file(str(weights))
    os.utime(weights, ns=(0, second_ns + 10**9))
    with pytest.raises(CheckpointChangedError):
        checkpoint.verify_file(str(weights))


def test_suggested_command_for_a_changed_mtime_works(model: Path) -> None:
    model = model.rename(model.with_name("it's a model"))
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    for verify in (checkpoint.verify_all, lambda: checkpoint.verify_file(str(weights))):
        os.utime(weights, (1, 1))
        with pytest.raises(CheckpointChangedError, match="`touch ") as caught:
            verify()
        subprocess.run(["sh", "-c", str(caught.value).split("`")[1]], check=True, env={**os.environ, "TZ": "XYZ-9"})
        verify()


def test_no_command_is_suggested_if_the_header_changed(model: Path) -> None:
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    overwrite(weights, weights.read_bytes().replace(b"weight", b"wEight", 1))
    with pytest.raises(CheckpointChangedError, match=r"model\.safetensors") as caught:
        checkpoint.verify_file(str(weights))
    assert "touch" not in str(caught.value)


def test_verification_reads_only_the_headers(tmp_path, monkeypatch):
    header = json.dumps({f"model.layers.{n}.weight": {"dtype": "F32", "shape": [1]} for n in range(1000)}).encode()
    for number in range(200):
        with (tmp_path / f"model-{number:05}.safetensors").open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(4 << 30)  # sparse
    checkpoint = identify_checkpoint(str(tmp_path))
    read_up_to = []

    class Watched(io.FileIO):
        def close(self):
            read_up_to.append(self.tell())
            super().close()

    monkeypatch.setattr(file_identity, "open", lambda path, *_, **__: Watched(path), raising=False)
    checkpoint.verify_all()
    assert read_up_to == [8 + len(header)] * 200
    assert isinstance(checkpoint, CheckpointIdentity) and len(checkpoint.files) == 200
