"""Changes to the checkpoint after startup are detected."""

import io
import json
import os
import shutil
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.checkpoint import identity as file_identity
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.checkpoint.pinning import (
    CheckpointChangedError,
    CheckpointIdentity,
    check_revision,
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
    for unused in ("eval_results.json", "training_config.json", "eval.py"):
        (model / unused).write_text("{}")
    checkpoint.verify_all()
    checkpoint.verify_metadata()


def test_code_and_data_count_if_the_model_names_them(model):
    overwrite(model / "config.json", b'{"auto_map": {"AutoConfig": "settings.Config"}, "name": "train"}')
    files = {
        "settings.py": "from .layers import x",
        "layers.py": "open('table.json')",
        "table.json": "",
        "train.py": "",
    }
    for name, text in files.items():
        (model / name).write_text(text)
    assert files.keys() - identify_checkpoint(str(model)).files.keys() == {"train.py"}


def test_a_directory_refuses_a_revision_that_it_is_not(tmp_path):
    (snapshot := tmp_path / "snapshots" / ("ab" * 20)).mkdir(parents=True)
    (tmp_path / "refs").mkdir()
    (tmp_path / "refs/v1").write_text(snapshot.name)
    for revision in (None, "main", "v1", "abababa"):
        check_revision(Namespace(model=str(snapshot), revision=revision))
    with pytest.raises(ConfigError, match="v2"):
        check_revision(Namespace(model=str(snapshot), revision="v2"))
    check_revision(args := Namespace(model=str(snapshot), revision="weights-0123456789ab"))
    assert args.revision is None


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


@pytest.mark.parametrize(
    ("change", "message", "is_metadata"),
    [
        (lambda m: overwrite(m / "model.safetensors", bytes(16)), r"model\.safetensors ", False),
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


def test_files_may_have_any_mtime(model: Path) -> None:
    checkpoint = identify_checkpoint(str(model))
    for name in ("config.json", "tokenizer.json", "model.safetensors"):
        os.utime(model / name, (1, 1))
    checkpoint.verify_metadata()
    checkpoint.verify_all()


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
