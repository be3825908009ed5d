"""What a model or an option within a flag leads to, where the table of flags cannot see it."""

from __future__ import annotations

import structlog
from vllm.config import CompilationConfig, EngramConfig, EPLBConfig, ModelConfig, VllmConfig
from vllm.platforms import current_platform

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError

log = structlog.get_logger(__name__)

WITH_STATE = frozenset({"conv", "hybrid", "hybrid_sliding", "linear_attention", "mamba"})
"""What transformers calls layers that remember more of a sequence than keys and values."""

OWN_TRANSFERS = "experts move in a way that survives the loss of a peer"
MOOT_IN_BALANCING = {
    "policy": "the daemon's own policy keeps copies of experts for a loss",
    "communicator": OWN_TRANSFERS,
    "enable_migration_batching": OWN_TRANSFERS,
}
"""Options of `--eplb-config`, and why they change nothing."""

WITHOUT_FP8_KERNEL = "-quant_fp8"
BLACKWELL = 100
"""The compute capability from which DeepGEMM packs scales into their exponents, and traps on one that is no number."""


def check(config: VllmConfig, *, alone: bool) -> None:
    """Of vLLM's configuration, before the daemon puts its parts in. `alone`: one process, which never gets a peer.

    Raises ConfigError for what would be wrong, at once or after a loss.
    """
    if (scheduler := config.scheduler_config.scheduler_cls) is not None:
        raise ConfigError(
            f"{config.model_config.model} needs a scheduler of its own ({str(scheduler).rpartition('.')[2]}), and the "
            "daemon's can only take back steps of models that write from left to right"
        )
    _require_separate_requests(config.model_config)
    if config.aux_output_config.enabled:
        raise ConfigError("--aux-output-config is not supported: the record of a void step cannot be taken back yet")
    if config.attention_config.hisparse_config is not None:
        raise ConfigError(
            "--attention-config hisparse_config is not supported: what a step that is cut has written to host memory "
            "would stay there"
        )
    if alone:
        return
    offload = config.offload_config
    if offload.offload_backend != "uva" and offload.prefetch.offload_group_size:
        raise ConfigError(
            "--offload-group-size is not supported with experts that move: each step would fetch from host memory "
            "those that a slot had at the start; see `elastic-daemon plan` for what fits the GPUs"
        )
    for option in ("embedding_across_dp", "peer_group_size"):
        if getattr(config.engram_config, option, None):
            raise ConfigError(
                f"--engram-config {option} is not supported: a lost rank would take its part of the table along; "
                "leave it out, and each rank has all of it"
            )


def check_balancing(balancing: EPLBConfig, *, alone: bool) -> None:
    """Before vLLM makes its configuration. It has some of these options only since 0.36. Raises ConfigError."""
    for option, reason in MOOT_IN_BALANCING.items():
        if getattr(balancing, option, None) not in (None, False, "default"):
            log.warning("flag_without_effect", flag=f"--eplb-config {option}", reason=reason)
    if getattr(balancing, "draft_num_redundant_experts", None) is not None:
        balancing.draft_num_redundant_experts = None  # vLLM would refuse it: it is not told yet that experts move
        log.warning(
            "flag_without_effect",
            flag="--eplb-config draft_num_redundant_experts",
            reason="a model that drafts has as many expert slots as the one that serves",
        )
    if getattr(balancing, "initial_placement", None) is not None:
        raise ConfigError(
            "--eplb-config initial_placement is not supported: the daemon places experts so that a loss leaves all of "
            "them; leave it out"
        )
    if not alone and not getattr(balancing, "rebalance", True):
        raise ConfigError(
            "--eplb-config rebalance false is not supported: vLLM would have no way to move experts after a loss; with "
            "a very large step_interval they move for nothing else"
        )


def check_tables(engram: EngramConfig | None) -> None:
    """Before vLLM makes its configuration, where it would miss the ranks that the daemon has. Raises ConfigError."""
    if engram is not None and engram.dp_shared_memory:
        raise ConfigError(
            "--engram-config dp_shared_memory is not supported: vLLM shares the table among the ranks of a start, and "
            "none that joins later could have it; leave it out, and each rank has its own"
        )


def keep_scales_numbers(compilation: CompilationConfig) -> None:
    """Before vLLM makes its configuration, of ranks that may have peers. Left to itself it takes its kernel for FP8 in
    blocks, which passes over NaN. The code in its place makes scales of NaN from the rubbish of a void step."""
    if WITHOUT_FP8_KERNEL in compilation.custom_ops and current_platform.has_device_capability(BLACKWELL):
        compilation.custom_ops = [op for op in compilation.custom_ops if op != WITHOUT_FP8_KERNEL]
        log.warning(
            "flag_replaced",
            flag=f"--compilation-config custom_ops {WITHOUT_FP8_KERNEL}",
            instead="auto",
            reason="on these GPUs a step that is cut could else end the ranks that are left, in DeepGEMM",
        )


def keep_windows_of_convolutions(config: VllmConfig) -> None:
    """Some keep their last inputs in the KV cache, as a short sliding window. By that window the scheduler knows that a
    hit on them has to wait until they are written, and this flag would make full attention of it."""
    scheduler = config.scheduler_config
    convolves = getattr(config.model_config.hf_text_config, "sconv_kernel_size", None)
    has_early_hits = config.cache_config.enable_prefix_caching and patches.is_needed("scheduler.unwritten_blocks")
    if convolves and has_early_hits and scheduler.disable_hybrid_kv_cache_manager:
        scheduler.disable_hybrid_kv_cache_manager = False
        log.warning(
            "flag_replaced",
            flag="--disable-hybrid-kv-cache-manager",
            instead="--no-disable-hybrid-kv-cache-manager",
            reason="requests that begin alike in one step could else read inputs of convolutions that are not written",
        )


def _require_separate_requests(model: ModelConfig) -> None:
    """vLLM gives the code of transformers all tokens of a step as one sequence, and parts them in attention alone.

    A convolution then reads the end of another client's prompt, and has forgotten its own by the next step.
    """
    kinds = WITH_STATE.intersection(getattr(model.hf_text_config, "layer_types", None) or ())
    if kinds and model.using_transformers_backend():
        raise ConfigError(
            f"{model.model} would run by the code of transformers, where its layers with a state ({min(kinds)}) mix "
            "the requests of a step: take a vLLM that has code of its own for it, without --model-impl transformers"
        )
