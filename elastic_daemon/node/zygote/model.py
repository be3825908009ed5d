"""Validate vLLM's flags and download the model, once for all of the zygote's forks.

vLLM is imported inside the functions, because `import_engine` must run first.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elastic_daemon import patches
from elastic_daemon.checkpoint.identity import (
    METADATA_FILES,
    ModelIdentity,
    digest_identities,
    digest_value,
    identify_files,
)
from elastic_daemon.node.network import warn_if_fabrics_unused, warn_if_nvls_enabled
from elastic_daemon.node.processes.installed_code import NCCL_PACKAGES
from elastic_daemon.node.processes.rank_code import compute_rank_code_digest
from elastic_daemon.node.served_weights import load_shards
from elastic_daemon.node.zygote.imports import has_cuda, require_cuda_uninitialized
from elastic_daemon.vllm_compat import devices
from elastic_daemon.vllm_compat.checkpoint.auxiliary_files import AuxiliaryFiles, retry_until_readable
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointIdentity
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ModelInfo

if TYPE_CHECKING:
    from elastic_daemon.vllm_compat.checkpoint.download import HubSnapshots
    from elastic_daemon.vllm_compat.checkpoint.s3_cache import S3Cache
    from elastic_daemon.vllm_compat.config.build import Deployment

FUNCTION_FLAGS = (
    "hf_overrides", "code_revision", "quantization_config", "disable_sliding_window", "logits_processors",
    "model_class_overrides",
)  # fmt: skip
"""The fields of vLLM's ModelConfig that change the answers of the same files, and are off by default."""


@dataclass
class ConfiguredModel:
    """A validated deployment whose files are on this node."""

    deployment: Deployment
    checkpoint: CheckpointIdentity | None
    """None for a model on the Hugging Face Hub."""
    aux_files: AuxiliaryFiles
    snapshots: HubSnapshots
    directory: str
    """Where the weights are, or "" if that is unknown."""
    integrity_checks: bool
    packages: dict[str, str]
    """The installed versions when the zygote started."""

    identity: ModelIdentity
    has_kv_pool: bool = False

    def require_tokenizer_files(self) -> None:
        """Raise StartError if the tokenizer files have changed since the model was validated.

        Wait for unreadable files: a front end that keeps exiting would stop the daemon, which could then not restart.
        """
        retry_until_readable(self.aux_files.verify)
        if self.checkpoint is not None:
            retry_until_readable(self.checkpoint.verify_metadata)


def configure_model(
    request: Configure, packages: dict[str, str], on_progress: Callable[[DownloadProgress], None]
) -> tuple[ConfiguredModel, ModelInfo]:
    """Return the model, and its description for the supervisor. Raise ElasticError if it cannot be served."""
    from elastic_daemon.frontend.dry_run import dry_run_app
    from elastic_daemon.rank.preload import preload_for_ranks
    from elastic_daemon.vllm_compat.checkpoint.download import HubSnapshots
    from elastic_daemon.vllm_compat.checkpoint.pinning import identify_from_args, pin_model
    from elastic_daemon.vllm_compat.checkpoint.s3_cache import S3Cache
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
    from elastic_daemon.vllm_compat.imports.gpuless import is_gpuless

    expected = identify_from_args(request.arguments)
    s3_cache = S3Cache(request.stall_timeout_s, on_progress, not is_gpuless(), request.content)
    deployment = build_deployment(
        request.arguments,
        request.ranks,
        request.survive_losses,
        request.device,
        request.ranks_per_gpu,
        request.max_ranks,
        experimental=request.experimental,
        single_node=request.single_node,
        commit=request.commit,
        s3_cache=s3_cache,
    )
    dry_run_app(deployment)
    preload_for_ranks(deployment.config)
    patches.check_targets(request.device)
    checkpoint = pin_model(deployment.config.model_config, expected)
    aux_files = AuxiliaryFiles.from_args(deployment.args)
    snapshots = HubSnapshots(request.stall_timeout_s, on_progress, with_weights=not is_gpuless())
    directory = _download(deployment, snapshots)
    metadata_dir = checkpoint.directory if checkpoint else snapshots.get_directory(deployment.config.model_config)
    identity = identify_model(deployment.config, metadata_dir, aux_files.digests)
    model = ConfiguredModel(
        deployment, checkpoint, aux_files, snapshots, directory, request.integrity_checks, packages, identity
    )
    kv_pool_info = _configure_kv_pool(model) if request.kv_pool else {}
    if has_cuda() and not is_gpuless():
        require_cuda_uninitialized()
        devices.shutdown_nvml()
        if request.max_ranks != 1:
            warn_if_nvls_enabled()
        if not request.single_node:
            warn_if_fabrics_unused()
    return model, _describe(model, s3_cache, kv_pool_info, request.state_dir)


def identify_model(config: Any, directory: str, aux_digests: Mapping[str, str]) -> ModelIdentity:
    """Flags with their defaults are left out, so that a release that adds one can continue earlier streams."""
    model, text = config.model_config, config.model_config.hf_text_config
    rope = getattr(text, "rope_parameters", None) or {}
    short_context = rope.get("original_max_position_embeddings", getattr(text, "original_max_position_embeddings", 0))
    flags = {
        **{name: getattr(model, name) for name in FUNCTION_FLAGS},
        **aux_digests,  # in place of their paths
        "kv_cache_dtype": config.cache_config.cache_dtype != "auto" and config.cache_config.cache_dtype,
        "logprobs_mode": model.logprobs_mode != "raw_logprobs" and model.logprobs_mode,
        "long_rope": rope.get("rope_type") == "longrope" and model.max_model_len > short_context,
        "hf_config_path": "--hf-config-path" not in aux_digests and model.hf_config_path,
        "dummy_weights": config.load_config.load_format == "dummy" and f"seed {model.seed}",
        "watermark": config.watermark_config,
    }
    changed = [json.dumps(flag, default=_describe_flag, sort_keys=True) for flag in sorted(flags.items()) if flag[1]]
    files = digest_identities(identify_files(directory, METADATA_FILES)) if directory else ""
    settings = str(model.dtype), model.quantization, *map(digest_value, changed)  # one may hold a key
    return ModelIdentity(files or f"{model.model} {model.revision}", settings)


def _describe_flag(value: Any) -> object:
    return vars(value) if is_dataclass(value) else getattr(value, "__qualname__", str(value))


def _download(deployment: Deployment, snapshots: HubSnapshots) -> str:
    """Download the model, its tokenizer and its draft model. Return the directory of the model's weights."""
    from elastic_daemon.patches.overrides import override_attrs
    from elastic_daemon.vllm_compat.checkpoint.pinning import pin_draft_model
    from elastic_daemon.vllm_compat.requests.grammar_backends import preload_grammar_backends

    config = deployment.config
    model, load_config, speculative = config.model_config, config.load_config, config.speculative_config
    directory = snapshots.add_model(model, load_config)
    if tokenizer := snapshots.add_tokenizer(model, load_config):
        with override_attrs(model, tokenizer=tokenizer):
            preload_grammar_backends(config)
    if speculative is not None and (draft_model := speculative.draft_model_config) and draft_model is not model:
        pin_draft_model(draft_model, None if speculative.revision else model)
        snapshots.add_model(draft_model, speculative.draft_load_config or load_config)
    return directory


def _configure_kv_pool(model: ConfiguredModel) -> dict[str, Any]:
    """Enable the KV pool, and return the fields of `ModelInfo` that describe it."""
    from elastic_daemon.vllm_compat.kv_transfer import pool_config

    deployment, config = model.deployment, model.deployment.config
    if refusal := pool_config.find_pool_refusal(config):
        return {"kv_pool_refusal": refusal}
    model.has_kv_pool = True
    return {
        "kv_bytes_per_token": pool_config.estimate_kv_bytes_per_token(config),
        "kv_cache_bytes": (config.cache_config.kv_cache_memory_bytes or 0) * deployment.tp_size,
        "kv_offload_bytes": pool_config.get_offloading_bytes(config),
    }


def _describe(model: ConfiguredModel, s3_cache: S3Cache, kv_pool_info: dict[str, Any], state_dir: str) -> ModelInfo:
    from elastic_daemon.vllm_compat.config.rank import get_required_config
    from elastic_daemon.vllm_compat.imports.gpuless import is_gpuless
    from elastic_daemon.vllm_compat.lora import list_initial_adapters
    from elastic_daemon.vllm_compat.versions import get_vllm_version

    deployment, location = model.deployment, ""  # a commit on the Hub changes all files at once
    if model.checkpoint is not None:
        location = deployment.args.model.rstrip("/") if s3_cache.commit else model.checkpoint.directory
    return ModelInfo(
        deployment.model,
        deployment.experts,
        deployment.slots,
        deployment.tp_size,
        deployment.untested_quantization,
        deployment.valid_tp_sizes,
        model.directory,
        str(deployment.config.model_config.revision or "") if model.checkpoint is None else s3_cache.commit,
        (
            *get_required_config(deployment.config),
            *required_code(model.packages, uses_nccl=not is_gpuless()),
            *((f"the digest of {flag}", digest) for flag, digest in model.aux_files.digests.items()),
            *((f"the digest of --lora-modules {one.name}", one.digest) for one in deployment.adapters),
        ),
        {} if model.checkpoint is None else model.checkpoint.files,
        **kv_pool_info,
        identity=model.identity,
        content=s3_cache.content,
        warning="; ".join(s3_cache.warnings),
        vllm_version=get_vllm_version(),
        adapters=list_initial_adapters(deployment.args, deployment.adapters),
        location=location,
        last_served=load_shards(Path(state_dir), location) if state_dir and location else {},
    )


def required_code(packages: dict[str, str], *, uses_nccl: bool) -> Iterator[tuple[str, str]]:
    """Yield the versions of code that must match on all nodes."""
    yield "the code of the daemon's ranks", compute_rank_code_digest()
    nccl = (name for name in NCCL_PACKAGES if uses_nccl and name in packages)
    yield from ((f"the version of {name}", packages[name]) for name in nccl)
