"""The completeness check covers exactly the files that vLLM's loader reads."""

import json
import shutil
from pathlib import Path

import pytest
from vllm.config.load import LoadConfig

from elastic_daemon.checkpoint.size.estimate import INDEX_FILE, MISTRAL_INDEX_FILE, vllm_weight_files
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.checkpoint.completeness import check_checkpoint_complete, find_weights

PARTS = {"a": "model-1.safetensors", "b": "model-2.safetensors"}


@pytest.fixture
def model(tmp_path: Path) -> Path:
    for name in PARTS.values():
        shutil.copy(BUNDLED_MODEL / "model.safetensors", tmp_path / name)
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": PARTS}))
    return tmp_path


def check(model: str | Path, load_format: str = "auto") -> None:
    check_checkpoint_complete(str(model), LoadConfig(load_format=load_format))


def test_files_outside_the_index_are_ignored(model: Path) -> None:
    (model / "model-3.safetensors").write_bytes(b"half of another download")
    check(model)


def test_missing_and_truncated_files_are_named(model: Path) -> None:
    (model / "model-1.safetensors").write_bytes(b"")
    with pytest.raises(StartError, match=r"model-1\.safetensors is truncated"):
        check(model)
    (model / "model-2.safetensors").unlink()
    with pytest.raises(StartError, match=r"model-2\.safetensors is missing"):
        check(model)


def test_a_model_without_weights_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has no weights"):
        check(tmp_path)


def test_other_loaders_and_hub_models_are_not_checked(tmp_path: Path) -> None:
    check(tmp_path, "runai_streamer")
    check("acme/model")


@pytest.mark.parametrize("load_format", ["auto", "hf", "safetensors", "mistral"])
@pytest.mark.parametrize("missing", [(), (INDEX_FILE,), (MISTRAL_INDEX_FILE,), (INDEX_FILE, MISTRAL_INDEX_FILE)])
def test_file_list_without_vllm_matches_vllms_loader(model: Path, load_format: str, missing: tuple[str, ...]) -> None:
    (model / "model-3.safetensors").touch()
    for name in ("consolidated-1.safetensors", "consolidated-2.safetensors"):
        (model / name).touch()
    (model / MISTRAL_INDEX_FILE).write_text(json.dumps({"weight_map": {"a": "consolidated-1.safetensors"}}))
    for name in missing:
        (model / name).unlink()
    _, files = find_weights(str(model), None, LoadConfig(load_format=load_format))
    assert vllm_weight_files(model, load_format) == sorted(map(Path, files))
