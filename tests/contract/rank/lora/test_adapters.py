"""LoRA adapters that cannot be served are refused as the flags are read, with what is wrong with them."""

from __future__ import annotations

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
from elastic_daemon.vllm_compat.config.build import Deployment, build_deployment
from tests.support.lora_adapters import write_adapter

pytestmark = pytest.mark.contract


def configured(*flags: str) -> Deployment:
    return build_deployment(["--model", str(BUNDLED_MODEL), "--served-model-name", "tiny-moe", *flags], 2, 1, "cpu")


def refusal(module: str, *flags: str) -> str:
    with pytest.raises(ConfigError) as error:
        configured("--enable-lora", "--lora-modules", module, *flags)
    assert "\n" not in str(error.value)
    return str(error.value).removeprefix(f"--lora-modules {module}: ")


def test_adapters_are_read_into_memory(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1)
    spelled = json.dumps({"name": "b", "path": str(path), "base_model_name": "tiny-moe"})
    deployment = configured("--enable-lora", "--lora-modules", f"a={path}", spelled)
    shutil.rmtree(path)
    assert [adapter.name for adapter in deployment.adapters] == ["a", "b"]
    assert all(tensor.isfinite().all() for adapter in deployment.adapters for tensor in adapter.tensors.values())
    assert configured("--enable-lora").adapters == configured().adapters == ()


def test_what_is_wrong_with_files(tmp_path: Path) -> None:
    assert refusal("a=/no/such") == "there is no such directory"
    assert refusal("a=./no/such") == "there is no such directory"
    (empty := tmp_path / "empty").mkdir()
    assert refusal(f"a={empty}") == "adapter_config.json: No such file or directory"
    path = write_adapter(tmp_path / "a", 1)
    assert refusal(f"a={path}/adapter_model.safetensors").startswith("not a directory")
    (path / "adapter_model.safetensors").write_bytes(b"no weights")
    assert refusal(f"a={path}").startswith("adapter_model.safetensors cannot be read: ")
    (path / "adapter_model.safetensors").unlink()
    assert refusal(f"a={path}").startswith("it has no weights: adapter_model.safetensors, ")
    (path / "adapter_config.json").write_text("{")
    assert refusal(f"a={path}").startswith("adapter_config.json: ")


@pytest.mark.parametrize(("value", "dtype"), [("nan", "float32"), ("-inf", "bfloat16"), ("70000", "float16")])
def test_weights_that_would_leave_nan_in_the_cache(tmp_path, value, dtype):
    file = write_adapter(tmp_path / "a", 1) / "adapter_model.safetensors"
    tensors = load_file(file)
    tensors[max(tensors)][3, 5] = float(value)
    save_file(tensors, file)
    assert refusal(f"a={file.parent}", "--dtype", dtype).startswith(f"{max(tensors)} has the value {value}, where")


def test_the_state_of_a_training_in_place_of_weights(tmp_path):
    file = write_adapter(tmp_path / "a", 1) / "adapter_model.safetensors"
    torch.save({"step": 7, "weights": load_file(file)}, file.with_suffix(".bin"))
    file.unlink()
    assert refusal(f"a={file.parent}") == "adapter_model.bin cannot be read: it holds more than weights"


def test_what_vllm_cannot_do_or_was_not_told_to(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1, rank=32)
    assert refusal(f"a={path}") == (
        "adapter_config.json: LoRA rank 32 is greater than max_lora_rank 16; raise --max-lora-rank"
    )
    assert configured("--enable-lora", "--max-lora-rank", "32", "--lora-modules", f"a={path}").adapters
    assert "DoRA" in refusal(f"a={write_adapter(tmp_path / 'b', 1, use_dora=True)}")


def test_names(tmp_path: Path) -> None:
    path = write_adapter(tmp_path / "a", 1)
    assert refusal(f"tiny-moe={path}") == "--lora-modules tiny-moe: a model or another adapter has this name"
    with pytest.raises(ConfigError, match="--lora-modules needs --enable-lora"):
        configured("--lora-modules", f"a={path}")


def test_with_drafts() -> None:
    drafts = json.dumps({"method": "ngram", "num_speculative_tokens": 2})
    config = configured("--enable-lora", "--speculative-config", drafts).config
    assert config.lora_config is not None
    assert config.speculative_config.method == "ngram"


def test_float32_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM would fail in its first step."""
    monkeypatch.setattr(lora, "current_platform", SimpleNamespace(is_cuda=lambda: True))
    with pytest.raises(ConfigError, match="add --dtype bfloat16"):
        configured("--enable-lora", "--dtype", "float32")
    assert configured("--enable-lora", "--dtype", "bfloat16").adapters == ()
