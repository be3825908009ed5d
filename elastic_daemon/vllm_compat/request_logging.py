"""Enable the vLLM loggers that a flag or an environment variable requests.

The daemon limits vLLM to errors unless VLLM_LOGGING_LEVEL is set, which would hide this output.
"""

import logging
import os
from collections.abc import Iterable, Iterator

from vllm.config import VllmConfig

from elastic_daemon.settings.environment import FALSE_VALUES

REQUEST_LOGGERS = ("vllm.entrypoints.serve.utils.request_logger", "vllm.v1.engine.async_llm")
"""The loggers of `--enable-log-requests`."""
STATS_LOGGER = "vllm.v1.metrics.loggers"
EPLB_LOGGER = "vllm.distributed.eplb.eplb_state"
JIT_LOGGER = "vllm.utils.jit_monitor"
LOGGER_BY_ENV_VAR = {
    "VLLM_LOG_STATS_INTERVAL": STATS_LOGGER,
    "VLLM_LOG_BATCHSIZE_INTERVAL": "vllm.forward_context",
    "VLLM_LOG_MODEL_INSPECTION": "vllm.model_executor.model_loader.base_loader",
    "VLLM_DEBUG_WORKSPACE": "vllm.v1.worker.workspace",
    "VLLM_GC_DEBUG": "vllm.utils.gc_utils",
}


def get_requested_loggers(config: VllmConfig) -> Iterator[str]:
    observability = config.observability_config
    if observability.enable_logging_iteration_details or observability.cudagraph_metrics:
        yield STATS_LOGGER
    if observability.jit_monitor_verbose:
        yield JIT_LOGGER
    if config.parallel_config.eplb_config.log_balancedness:
        yield EPLB_LOGGER
    yield from (
        name for variable, name in LOGGER_BY_ENV_VAR.items() if os.environ.get(variable, "").lower() not in FALSE_VALUES
    )


def enable_info_logging(names: Iterable[str]) -> None:
    """Lower the level of these loggers to INFO in this process."""
    for name in names:
        for handler in logging.getLogger("vllm").handlers:
            handler.setLevel(min(handler.level, logging.INFO))
        if not (logger := logging.getLogger(name)).isEnabledFor(logging.INFO):
            logger.setLevel(logging.INFO)
