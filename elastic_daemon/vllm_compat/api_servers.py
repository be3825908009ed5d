"""How many processes speak with clients."""

from __future__ import annotations

import os
from argparse import Namespace

import structlog
from vllm import envs
from vllm.config import VllmConfig

from elastic_daemon.vllm_compat.kv_connectors import reads_remotely

log = structlog.get_logger(__name__)

PROCESSORS = 4
"""That a host has for each, unless more are asked for: ranks and the front end need some too."""


def api_servers(args: Namespace, config: VllmConfig, ranks: int) -> int:
    """As `--api-server-count` has it, else one for each rank on GPUs, where nothing needs a single one.

    On a CPU ranks take what processors there are, and one process is faster than they.
    """
    wanted: int | None = args.api_server_count
    if wanted is None:
        gpus = config.device_config.device_type != "cpu"
        count = min(ranks, len(os.sched_getaffinity(0)) // PROCESSORS) if gpus else 1
    else:
        count = wanted
    if count > 1 and (reason := _single(args, config)) is not None:
        if wanted is not None:
            log.warning("flag_replaced", flag=f"--api-server-count {wanted}", instead=1, reason=reason)
        return 1
    return max(1, count)


def _single(args: Namespace, config: VllmConfig) -> str | None:
    """Why one process has to have all requests. None: it need not."""
    if args.enable_server_load_tracking:
        return "--enable-server-load-tracking counts the requests of one process"
    if envs.VLLM_ENABLE_RESPONSES_API_STORE:
        return "VLLM_ENABLE_RESPONSES_API_STORE keeps answers in one process"
    if reads_remotely(config.kv_transfer_config):
        return "one process has to know which blocks of other servers have been read"
    if config.observability_config.otlp_traces_endpoint is not None:
        return "one process puts the traces of requests together"
    media = config.model_config.multimodal_config
    if media is not None and (media.mm_ipc_gpu_memory_gb or media.use_gpu_video_backend()):
        return "ranks leave room on their GPUs for one process that decodes videos there"
    return None
