"""Unusable LoRA adapters are rejected while the flags are parsed, with the reason."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat import lora
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.build import Deployment
from tests.support.lora_adapters import write_adapter

pytestmark = pytest.mark.contract


def configure(*flags: str) -> Deployment:
    return build_deployment(["--model", str(BUNDLED_MODEL), "--served-model-name", "tiny-moe", *flags], 2, 1, "cpu")


def rejection_reason(module: str, *flags: str) -> str:
    with pytest.raises(ConfigError) as error:
        configure("--enable-lora", "--lora-modules", module, *flags)
    assert "\n" not in str(error.value)
    return str(error.value).removeprefix(f"--lora-modules {module}: ")


def test_adapters_are_read_into_memory(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1)
    as_json = json.dumps({"name": "b", "path": str(path), "base_model_name": "tiny-moe"})
    deployment = configure("--enable-lora", "--lora-modules", f"a={path}", as_json)
    shutil.rmtree(path)
    assert [adapter.name for adapter in deployment.adapters] == ["a", "b"]
    assert all(tensor.isfinite().all() for adapter in deployment.adapters for tensor in adapter.tensors.values())
    assert configure("--enable-lora").adapters == configure().adapters == ()


def test_missing_or_corrupt_files_are_rejected(tmp_path: Path) -> None:
    missing = rejection_reason("a=/no/such")
    assert "directory" in missing and ".json" not in missing
    assert rejection_reason("a=./no/such") == missing
    (empty := tmp_path / "empty").mkdir()
    assert rejection_reason(f"a={empty}") == "adapter_config.json: No such file or directory"
    path = write_adapter(tmp_path / "a", 1)
    assert "not a directory" in rejection_reason(f"a={path}/adapter_model.safetensors")
    (path / "adapter_model.safetensors").write_bytes(b"no weights")
    corrupt = rejection_reason(f"a={path}")
    assert "adapter_model.safetensors" in corrupt and "adapter_model.bin" not in corrupt
    (path / "adapter_model.safetensors").unlink()
    assert "adapter_model.safetensors, adapter_model.bin" in rejection_reason(f"a={path}")
    (path / "adapter_config.json").write_text("{")
    assert rejection_reason(f"a={path}").startswith("adapter_config.json: ")


@pytest.mark.parametrize(("value", "dtype"), [("nan", "float32"), ("-inf", "bfloat16"), ("70000", "float16")])
def test_non_finite_weights_are_rejected(tmp_path, value, dtype):
    file = write_adapter(tmp_path / "a", 1) / "adapter_model.safetensors"
    tensors = load_file(file)
    tensors[max(tensors)][3, 5] = float(value)
    save_file(tensors, file)
    reason = rejection_reason(f"a={file.parent}", "--dtype", dtype)
    assert max(tensors) in reason and f" {value}" in reason


def test_training_state_is_rejected(tmp_path):
    file = write_adapter(tmp_path / "a", 1) / "adapter_model.safetensors"
    torch.save({"step": 7, "weights": load_file(file)}, file.with_suffix(".bin"))
    file.unlink()
    reason = rejection_reason(f"a={file.parent}")
    assert reason.startswith("adapter_model.bin") and "tensors" in reason


def test_excessive_rank_and_dora_are_rejected(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1, rank=32)
    reason = rejection_reason(f"a={path}")
    assert all(part in reason for part in ("adapter_config.json", "32", "16", "--max-lora-rank"))
    assert configure("--enable-lora", "--max-lora-rank", "32", "--lora-modules", f"a={path}").adapters
    assert "DoRA" in rejection_reason(f"a={write_adapter(tmp_path / 'b', 1, use_dora=True)}")


def test_name_conflict_and_missing_enable_lora_are_rejected(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1)
    reason = rejection_reason(f"tiny-moe={path}")
    assert reason.startswith("--lora-modules tiny-moe: ") and "name" in reason
    with pytest.raises(ConfigError, match=r"--lora-modules .*--enable-lora"):
        configure("--lora-modules", f"a={path}")


def test_lora_with_speculative_decoding() -> None:
    speculative = json.dumps({"method": "ngram", "num_speculative_tokens": 2})
    config = configure("--enable-lora", "--speculative-config", speculative).config
    assert config.lora_config is not None
    assert config.speculative_config.method == "ngram"


def test_float32_is_rejected_on_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM would fail in its first step."""
    monkeypatch.setattr(lora, "current_platform", SimpleNamespace(is_cuda=lambda: True))
    with pytest.raises(ConfigError, match="--dtype bfloat16"):
        configure("--enable-lora", "--dtype", "float32")
    assert configure("--enable-lora", "--dtype", "bfloat16").adapters == ()
