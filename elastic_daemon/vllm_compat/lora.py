"""LoRA adapters of the command line, read once and held in memory.

Ranks and front ends are forked from the process that holds them. So a rank that starts months later serves the same
weights, whatever has happened to the files since, and no step of a rank waits for a disk or fails for one.
"""

from __future__ import annotations

import io
from argparse import Namespace
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from vllm.config import ModelConfig
from vllm.config.lora import LoRAConfig
from vllm.lora.peft_helper import PEFTHelper
from vllm.platforms import current_platform
from vllm.transformers_utils.repo_utils import hf_api

from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.tensor_checks import find_invalid_value
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error
from watchdog.system.text_files import expand_user_path

ADAPTER_CONFIG_FILE = "adapter_config.json"
ADAPTER_WEIGHT_FILES = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")
"""The first that is there counts, as in vLLM."""


@dataclass(frozen=True)
class LoRAAdapter:
    """`tensors`: by their names in the file. Nobody may change them: they are read again whenever vLLM drops its own
    copy of the adapter for another one."""

    name: str
    config: PEFTHelper
    tensors: Mapping[str, torch.Tensor]

    def __deepcopy__(self, _memo: dict[int, Any]) -> LoRAAdapter:
        """vLLM copies its configuration, which these travel with."""
        return self


def load_lora_adapters(args: Namespace, config: LoRAConfig | None, model: ModelConfig) -> tuple[LoRAAdapter, ...]:
    """Those of `--lora-modules`.

    Raises:
        ConfigError: one is missing, damaged, or uses what vLLM cannot do or was not told to.
        StartError: one cannot be had now, for a reason that may pass.
    """
    wanted = args.lora_modules or ()
    if wanted and config is None:
        raise ConfigError("--lora-modules needs --enable-lora")
    if config is not None and model.dtype is torch.float32 and current_platform.is_cuda():
        raise ConfigError("--enable-lora: vLLM's kernels for adapters have no float32 on GPUs: add --dtype bfloat16")
    taken = set(args.served_model_name or [args.model])
    found = []
    for module in wanted:
        if module.name in taken:
            raise ConfigError(f"--lora-modules {module.name}: a model or another adapter has this name")
        taken.add(module.name)
        try:
            found.append(_load_adapter(module.name, _resolve_adapter_dir(module.path), config, model))
        except ConfigError as error:
            raise _adapter_error(module, error, classify_startup_error(error)) from error
    if config is not None and found:
        run_in_fork(lambda: _check_finite_weights(wanted, found, config.lora_dtype), "checks the weights of adapters")
    return tuple(found)


def _adapter_error(module: Any, reason: object, error_type: type[ElasticError] = ConfigError) -> ElasticError:
    return error_type(f"--lora-modules {module.name}={module.path}: {reason}")


def _resolve_adapter_dir(path: str) -> Path:
    """Where an adapter is on this host. One of the hub is downloaded."""
    local = expand_user_path(path)
    if local.is_dir():
        return local
    if local.exists():
        raise ConfigError(f"not a directory; name the one that has {ADAPTER_CONFIG_FILE}")
    if path.startswith((".", "/", "~")) or path.count("/") != 1:
        raise ConfigError("there is no such directory")
    try:
        return Path(hf_api().snapshot_download(repo_id=path))
    except Exception as error:  # of the hub, the network or the disk
        said = next(iter(str(error).splitlines()), "") or type(error).__name__
        raise ConfigError(f"there is no such directory, and the hub does not give it: {said}") from error


def _load_adapter(name: str, directory: Path, config: LoRAConfig | None, model: ModelConfig) -> LoRAAdapter:
    assert config is not None
    try:
        positions = getattr(model.hf_text_config, "max_position_embeddings", None)
        helper = PEFTHelper.from_local_dir(str(directory), positions)
        helper.validate_legal(config)
    except OSError as error:
        raise ConfigError(f"{ADAPTER_CONFIG_FILE}: {error.strerror}") from error
    except (TypeError, ValueError) as error:
        hint = "; raise --max-lora-rank" if "max_lora_rank" in str(error) else ""
        raise ConfigError(f"{ADAPTER_CONFIG_FILE}: {str(error).rstrip('.')}{hint}") from error
    return LoRAAdapter(name, helper, _load_tensors(directory))


def _check_finite_weights(modules: Sequence[Any], adapters: Sequence[LoRAAdapter], dtype: torch.dtype) -> None:
    """Leaves threads behind, where torch may take several."""
    for module, adapter in zip(modules, adapters, strict=True):
        for name, tensor in adapter.tensors.items():
            if flaw := find_invalid_value(tensor, dtype):
                raise _adapter_error(module, f"{name} has {flaw}; take weights from before its training diverged")


def _load_tensors(directory: Path) -> dict[str, torch.Tensor]:
    """Copies in memory, not views of a file that somebody may write to."""
    file = next((path for name in ADAPTER_WEIGHT_FILES if (path := directory / name).is_file()), None)
    if file is None:
        raise ConfigError(f"it has no weights: {_join_with_or(ADAPTER_WEIGHT_FILES)}")
    try:
        content = file.read_bytes()
        if file.suffix == ".safetensors":
            return safetensors.torch.load(content)
        tensors: dict[str, torch.Tensor] = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
        if not all(map(torch.is_tensor, tensors.values())):
            raise ValueError("it holds more than weights")
        return tensors
    except OSError as error:
        raise ConfigError(f"{file.name}: {error.strerror}") from error
    except Exception as error:  # of either format
        said = next(iter(str(error).splitlines()), "") or type(error).__name__
        raise ConfigError(f"{file.name} cannot be read: {said}") from error


def _join_with_or(names: Collection[str]) -> str:
    *most, last = names
    return f"{', '.join(most)} or {last}"
