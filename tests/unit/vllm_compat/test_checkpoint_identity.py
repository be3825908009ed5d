"""What was loaded is told from whatever lies there later: by a rank that comes back, a repair, a new front end."""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.model_size import file_identity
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


def rewritten(path: Path, content: bytes) -> None:
    """In place, as a copy over it does it."""
    before = path.stat()
    path.write_bytes(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns + 1))


def test_what_has_not_changed_is_the_same(model: Path) -> None:
    checkpoint = identify_checkpoint(str(model))
    assert {"model.safetensors", "config.json", "tokenizer.json", "chat_template.jinja"} <= checkpoint.files.keys()
    (model / "README.md").write_text("other words")
    (model / "eval_results.json").write_text("{}")
    checkpoint.verify_all()
    checkpoint.verify_metadata()
    checkpoint.verify_file(str(model / "model.safetensors"))


def test_a_link_that_is_turned_changes_nothing_for_those_who_have_its_target(tmp_path: Path, model: Path) -> None:
    shutil.copytree(model, tmp_path / "v2")
    current = tmp_path / "current"
    current.symlink_to("v1")
    checkpoint = identify_checkpoint(str(current))
    assert checkpoint.directory == str(model)
    current.unlink()
    current.symlink_to("v2")
    checkpoint.verify_all()
    assert identify_checkpoint(str(current)) != checkpoint


def other_weights(model: Path) -> None:
    """Of the same shapes: length and header are as they were."""
    weights = (model / "model.safetensors").read_bytes()
    rewritten(model / "model.safetensors", weights[:-1] + bytes([weights[-1] ^ 1]))


@pytest.mark.parametrize(
    ("change", "message", "of_texts"),
    [
        (other_weights, "model.safetensors is another file", False),
        (lambda m: (m / "model.safetensors").unlink(), "model.safetensors is gone", False),
        (lambda m: shutil.copy(m / "model.safetensors", m / "more.safetensors"), "more.safetensors is new", False),
        (lambda m: rewritten(m / "config.json", b"{}"), "config.json is another file", True),
        (lambda m: (m / "added_tokens.json").write_text("{}"), "added_tokens.json is new", True),
        (lambda m: [f.unlink() for f in m.iterdir()], r"chat_template.jinja is gone, .*, and \d more", True),
        (shutil.rmtree, r"cannot be read: .*/v1: No such file or directory", True),
    ],
    ids=["weights", "no weights", "more weights", "config", "tokenizer", "emptied", "away"],
)
def test_what_has_changed_is_named(model: Path, change: Callable[[Path], object], message: str, of_texts: bool) -> None:
    checkpoint = identify_checkpoint(str(model))
    change(model)
    with pytest.raises(CheckpointChangedError, match=message):
        checkpoint.verify_all()
    if of_texts:
        with pytest.raises(CheckpointChangedError, match=message):
            checkpoint.verify_metadata()
    else:
        checkpoint.verify_metadata()


def test_a_single_file_is_compared_where_it_is_read(model: Path) -> None:
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    other_weights(model)
    with pytest.raises(CheckpointChangedError, match=r"model\.safetensors is another file, .* or restart"):
        checkpoint.verify_file(str(weights))
    weights.unlink()
    with pytest.raises(CheckpointChangedError, match=r"cannot be read: .*No such file"):
        checkpoint.verify_file(str(weights))


def test_texts_may_have_any_date(model: Path) -> None:
    checkpoint = identify_checkpoint(str(model))
    for name in ("config.json", "tokenizer.json"):
        os.utime(model / name, (1, 1))
    checkpoint.verify_metadata()
    checkpoint.verify_all()


@pytest.mark.parametrize("cut_ns", [123_456_700, 123_456_000, 123_000_000, 0])
def test_the_date_of_weights_may_lose_digits(model: Path, cut_ns: int) -> None:
    weights, second_ns = model / "model.safetensors", 1_700_000_000 * 10**9
    os.utime(weights, ns=(0, second_ns + 123_456_789))
    checkpoint = identify_checkpoint(str(model))
    os.utime(weights, ns=(0, second_ns + cut_ns))
    checkpoint.verify_all()
    checkpoint.verify_file(str(weights))
    os.utime(weights, ns=(0, second_ns + 10**9))
    with pytest.raises(CheckpointChangedError):
        checkpoint.verify_file(str(weights))


def test_the_advice_for_weights_with_a_new_date_works(model: Path) -> None:
    model = model.rename(model.with_name("it's a model"))
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    for require in (checkpoint.verify_all, lambda: checkpoint.verify_file(str(weights))):
        os.utime(weights, (1, 1))
        with pytest.raises(CheckpointChangedError, match="if its bytes are surely the same") as caught:
            require()
        subprocess.run(["sh", "-c", str(caught.value).split("`")[1]], check=True, env={**os.environ, "TZ": "XYZ-9"})
        require()


def test_no_date_is_offered_for_weights_with_another_header(model: Path) -> None:
    checkpoint, weights = identify_checkpoint(str(model)), model / "model.safetensors"
    rewritten(weights, weights.read_bytes().replace(b"weight", b"wEight", 1))
    with pytest.raises(CheckpointChangedError, match="is another file; put it back"):
        checkpoint.verify_file(str(weights))


def test_of_two_hundred_files_only_the_headers_are_read(tmp_path, monkeypatch):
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
