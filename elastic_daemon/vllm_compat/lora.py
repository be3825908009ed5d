"""Read and validate LoRA adapters, each only once: a rank that starts months later must serve the same weights.

Those of `--lora-modules` stay in the zygote's memory. Later ones are copied to the runtime directory.
"""

from __future__ import annotations

import hashlib
import io
import json
import math
import re
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import msgspec
import safetensors.torch
import torch
from vllm.config import ModelConfig, VllmConfig
from vllm.config.lora import LoRAConfig
from vllm.lora.peft_helper import PEFTHelper
from vllm.platforms import current_platform
from vllm.transformers_utils.repo_utils import hf_api

from elastic_daemon.controller.adapters import Adapter
from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.node.adapter_files import require_space
from elastic_daemon.node.resources import require_memory
from elastic_daemon.settings.model_location import mask_url_credentials
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.requests.tensor_checks import find_invalid_value
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error
from watchdog.system.text_files import expand_user_path

ADAPTER_CONFIG_FILE = "adapter_config.json"
ADAPTER_WEIGHT_FILES = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")
"""The first one that exists is used, as in vLLM."""
COPIES_IN_MEMORY = 3
"""While an adapter is read and converted."""


class _Numbers(msgspec.Struct):
    """The fields of an adapter's configuration that vLLM computes with, without checking their types."""

    r: int
    lora_alpha: float
    alpha_pattern: dict[str, float] | None = None


@dataclass(frozen=True)
class LoRAAdapter:
    """An adapter's weights by name. Do not modify `tensors`: vLLM reads them again after evicting its own copy."""

    name: str
    config: PEFTHelper
    tensors: Mapping[str, torch.Tensor]
    digest: str = ""
    """Of the configuration and the weights as they were loaded. It identifies this version."""

    def __deepcopy__(self, _memo: dict[int, Any]) -> LoRAAdapter:
        """Share the weights between copies of the vLLM config that carries them."""
        return self


def load_lora_adapters(args: Namespace, config: LoRAConfig | None, model: ModelConfig) -> tuple[LoRAAdapter, ...]:
    """Load and validate the adapters.

    Raises:
        ConfigError: an adapter is missing or corrupt, or needs a feature that is unsupported or not enabled.
        StartError: an adapter is temporarily unavailable.
    """
    modules = args.lora_modules or ()
    if config is None:
        if modules:
            raise ConfigError("--lora-modules needs --enable-lora")
        return ()
    if model.dtype is torch.float32 and current_platform.is_cuda():
        raise ConfigError("--enable-lora: vLLM's LoRA kernels do not support float32 on GPUs; add --dtype bfloat16")
    used_names = set(args.served_model_name or [args.model])
    adapters = []
    for module in modules:
        if module.name in used_names:
            raise ConfigError(f"--lora-modules {module.name}: the model or another adapter already has this name")
        used_names.add(module.name)
        try:
            adapters.append(_load_adapter(module.name, _resolve_adapter_dir(module.path), config, model))
        except ConfigError as error:
            raise _adapter_error(module, error, classify_startup_error(error)) from error
    if adapters:
        run_in_fork(lambda: _check_finite_weights(modules, adapters, config.lora_dtype), "checks the LoRA weights")
    return tuple(adapters)


def list_initial_adapters(args: Namespace, adapters: Sequence[LoRAAdapter]) -> tuple[Adapter, ...]:
    pairs = zip(args.lora_modules or (), adapters, strict=True)
    return tuple(Adapter(module.name, module.path, adapter.digest) for module, adapter in pairs)


def copy_adapter(args: Namespace, config: VllmConfig, name: str, path: str, output: Path) -> str:
    """Validate an adapter, write it to one file, and return its digest. Raise ConfigError, or OSError for `output`."""
    if config.lora_config is None:
        raise ConfigError("the daemon was started without --enable-lora")
    if name in (args.served_model_name or [args.model]):
        raise ConfigError("the model has this name")
    try:
        adapter = _load_adapter(name, _resolve_adapter_dir(path), config.lora_config, config.model_config)
        _require_finite(adapter, config.lora_config.lora_dtype)
    except ConfigError as error:
        raise ConfigError(f"{mask_url_credentials(path)}: {error}") from error
    require_space(output.parent, sum(tensor.nbytes for tensor in adapter.tensors.values()))
    tensors = {key: tensor.clone(memory_format=torch.contiguous_format) for key, tensor in adapter.tensors.items()}
    output.write_bytes(safetensors.torch.save(tensors, {"config": json.dumps(asdict(adapter.config))}))
    return adapter.digest


def open_adapter_copy(path: Path) -> LoRAAdapter:
    """Open what `copy_adapter` has written."""
    with safetensors.safe_open(path, "pt") as file:
        config = PEFTHelper.from_dict(json.loads(file.metadata()["config"]))
        return LoRAAdapter(path.name, config, {key: file.get_tensor(key) for key in file.keys()}, path.name)  # noqa: SIM118


def _adapter_error(module: Any, reason: object, error_type: type[ElasticError] = ConfigError) -> ElasticError:
    return error_type(f"--lora-modules {module.name}={mask_url_credentials(module.path)}: {reason}")


def _resolve_adapter_dir(path: str) -> Path:
    """Return the adapter's local directory, downloading it from the Hub if necessary."""
    if "://" in path:
        raise ConfigError("an adapter cannot be loaded from a URL; copy it to a directory on the head node")
    local = expand_user_path(path)
    if local.is_dir():
        return local
    if local.exists():
        raise ConfigError(f"not a directory; specify the directory that contains {ADAPTER_CONFIG_FILE}")
    if path.startswith((".", "/", "~")) or path.count("/") != 1:
        raise ConfigError("no such directory")
    try:
        return Path(hf_api().snapshot_download(repo_id=path))
    except Exception as error:  # The Hub, the network or the disk.
        raise ConfigError(f"no such directory, and the download failed: {summarize_error(error)}") from error


def _load_adapter(name: str, directory: Path, config: LoRAConfig, model: ModelConfig) -> LoRAAdapter:
    try:
        positions = getattr(model.hf_text_config, "max_position_embeddings", None)
        fields = json.loads((directory / ADAPTER_CONFIG_FILE).read_bytes())
        msgspec.convert(fields, _Numbers)
        helper = PEFTHelper.from_dict(fields | {"vllm_max_position_embeddings": positions})
        helper.validate_legal(config)
        if not all(map(math.isfinite, (helper.lora_alpha, *helper.alpha_pattern.values()))):
            raise ValueError("lora_alpha and alpha_pattern must be finite")
        for pattern in (*helper.rank_pattern, *helper.alpha_pattern):
            re.compile(pattern)
    except OSError as error:
        raise ConfigError(f"{ADAPTER_CONFIG_FILE}: {error.strerror}") from error
    except (AttributeError, TypeError, ValueError, re.error) as error:
        hint = "; raise --max-lora-rank" if "max_lora_rank" in str(error) else ""
        raise ConfigError(f"{ADAPTER_CONFIG_FILE}: {str(error).rstrip('.')}{hint}") from error
    if (directory / "new_embeddings.safetensors").exists():
        raise ConfigError(
            "it adds tokens (new_embeddings.safetensors), which vLLM would ignore; merge it into the model"
        )
    digest = hashlib.sha256(json.dumps(fields, sort_keys=True).encode())  # the same with any version of vLLM
    return LoRAAdapter(name, helper, _load_tensors(directory, digest.update), digest.hexdigest()[:32])


def _check_finite_weights(modules: Sequence[Any], adapters: Sequence[LoRAAdapter], dtype: torch.dtype) -> None:
    """Reject NaN and huge weights. This may start torch's thread pool, so call it in a fork."""
    for module, adapter in zip(modules, adapters, strict=True):
        try:
            _require_finite(adapter, dtype)
        except ConfigError as error:
            raise _adapter_error(module, error) from error


def _require_finite(adapter: LoRAAdapter, dtype: torch.dtype) -> None:
    for name, tensor in adapter.tensors.items():
        if problem := find_invalid_value(tensor, dtype):
            raise ConfigError(f"{name} has {problem}; use a checkpoint from before training diverged")
        rank, scale = adapter.config.get_rank_and_scaling(name.removeprefix("base_model.model.").partition(".lora_")[0])
        if ".lora_A" in name and tensor.dim() == 2 and len(tensor) != rank:
            raise ConfigError(f"{name} has rank {len(tensor)}, but {ADAPTER_CONFIG_FILE} scales it for rank {rank}")
        if "_B" in name and (problem := find_invalid_value(tensor.float() * scale, dtype)):
            raise ConfigError(f"scaled by lora_alpha, {name} has {problem}")


def _load_tensors(directory: Path, on_read: Callable[[bytes], None]) -> dict[str, torch.Tensor]:
    """Copy the weights into memory. A memory map would change if the file is overwritten."""
    file = next((path for name in ADAPTER_WEIGHT_FILES if (path := directory / name).is_file()), None)
    if file is None:
        raise ConfigError(f"no weights found (looked for {', '.join(ADAPTER_WEIGHT_FILES)})")
    try:
        require_memory(COPIES_IN_MEMORY * file.stat().st_size)
        on_read(content := file.read_bytes())
        if file.suffix == ".safetensors":
            return safetensors.torch.load(content)
        tensors: dict[str, torch.Tensor] = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
        if not all(map(torch.is_tensor, tensors.values())):
            raise ValueError("it contains objects other than tensors")
        return tensors
    except OSError as error:
        raise ConfigError(f"{file.name}: {error.strerror}") from error
    except Exception as error:  # Each format has its own errors.
        raise ConfigError(f"{file.name} cannot be read: {summarize_error(error)}") from error
