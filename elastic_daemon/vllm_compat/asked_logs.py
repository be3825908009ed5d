"""Lines of vLLM's log that a flag or a variable asks for.

The daemon has vLLM log errors only, unless VLLM_LOGGING_LEVEL says more. These would cost their work and never show.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator

from vllm.config import VllmConfig

from elastic_daemon.settings.variables import OFF

REQUESTS = ("vllm.entrypoints.serve.utils.request_logger", "vllm.v1.engine.async_llm")
"""The loggers of `--enable-log-requests`."""
STATISTICS = "vllm.v1.metrics.loggers"
BALANCE = "vllm.distributed.eplb.eplb_state"
COMPILATIONS = "vllm.utils.jit_monitor"
BY_VARIABLE = {
    "VLLM_LOG_STATS_INTERVAL": STATISTICS,
    "VLLM_LOG_BATCHSIZE_INTERVAL": "vllm.forward_context",
    "VLLM_LOG_MODEL_INSPECTION": "vllm.model_executor.model_loader.base_loader",
    "VLLM_DEBUG_WORKSPACE": "vllm.v1.worker.workspace",
    "VLLM_GC_DEBUG": "vllm.utils.gc_utils",
}


def asked_of(config: VllmConfig) -> Iterator[str]:
    """Names of loggers."""
    observed = config.observability_config
    if observed.enable_logging_iteration_details or observed.cudagraph_metrics:
        yield STATISTICS
    if observed.jit_monitor_verbose:
        yield COMPILATIONS
    if config.parallel_config.eplb_config.log_balancedness:
        yield BALANCE
    yield from (name for variable, name in BY_VARIABLE.items() if os.environ.get(variable, "").lower() not in OFF)


def let_through(names: Iterable[str]) -> None:
    """From level INFO on, in this process."""
    for name in names:
        for handler in logging.getLogger("vllm").handlers:
            handler.setLevel(min(handler.level, logging.INFO))
        if not (logger := logging.getLogger(name)).isEnabledFor(logging.INFO):
            logger.setLevel(logging.INFO)
