"""Files damaged by an interrupted download are named before any rank reads them."""

import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.vllm_compat.checkpoint.completeness import find_damaged_files
from tests.support.documents import ROOT

BUNDLED = ROOT / "elastic_daemon" / "models" / "tiny_moe"


@pytest.fixture
def weights(tmp_path: Path) -> Path:
    shutil.copy(BUNDLED / "model.safetensors", tmp_path)
    return tmp_path / "model.safetensors"


def damage_of(weights: Path) -> list[str]:
    return find_damaged_files(weights.parent, lambda: [str(weights)])


def replace(content: bytes) -> Callable[[Path], object]:
    return lambda path: path.write_bytes(content)


def test_complete_weights_pass(weights: Path) -> None:
    assert damage_of(weights) == []


@pytest.mark.parametrize(
    ("corrupt", "pattern"),
    [
        (lambda path: os.truncate(path, path.stat().st_size - 1), r"has \d+ bytes instead of \d+"),
        (lambda path: path.write_bytes(path.read_bytes() + b"x"), r"has \d+ bytes instead of \d+"),
        (lambda path: os.truncate(path, 100), "is truncated"),
        (replace(b""), "is truncated"),
        (replace(b"<!DOCTYPE html><title>Log in</title>"), "is not a safetensors file"),
        (replace((2).to_bytes(8, "little") + b"[]"), "is not a safetensors file"),
        (replace(b"version https://git-lfs.github.com/spec/v1\noid sha256:12\nsize 34\n"), ".*git lfs pull"),
    ],
)
def test_damage_is_named(weights: Path, corrupt: Callable[[Path], object], pattern: str) -> None:
    corrupt(weights)
    [damage] = damage_of(weights)
    assert re.match(f"model.safetensors {pattern}", damage), damage


def test_missing_files_are_named(tmp_path: Path) -> None:
    def files() -> list[str]:
        raise FileNotFoundError("vLLM's message")

    parts = {"a": "model-1.safetensors", "b": "model-2.safetensors", "c": "model-2.safetensors"}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": parts}))
    (tmp_path / "model-1.safetensors").touch()
    assert find_damaged_files(tmp_path, files) == ["model-2.safetensors is missing"]
