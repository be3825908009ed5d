"""Builds the front end's application before any rank loads, to validate flags that cannot be checked otherwise."""

import asyncio
import signal
from functools import partial

import structlog

from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.openai_app import make_app, make_llm
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error

log = structlog.get_logger(__name__)

DRY_RUN_FLAGS = ("chat_template", "default_chat_template_kwargs", "reasoning_parser", "tool_call_parser", "tool_server")
"""Flags whose validation needs the tokenizer or another server."""

DRY_RUN_TIMEOUT_S = 60


def dry_run_app(deployment: Deployment) -> None:
    """Build the application in a fork, without engines, if any of `DRY_RUN_FLAGS` is set.

    Raise ConfigError if the front end could not start, or StartError if the cause may be temporary, such as a tool
    server that is not up yet.
    """
    args = deployment.args
    if not any(getattr(args, flag) for flag in DRY_RUN_FLAGS):
        return
    try:
        run_in_fork(partial(_run_dry_run, deployment), "dry-runs the front end")
    except RuntimeError:  # it timed out, or exited without a reason
        log.warning("flags_not_validated", flags=[to_flag(flag) for flag in DRY_RUN_FLAGS if getattr(args, flag)])


def _run_dry_run(deployment: Deployment) -> None:
    signal.alarm(DRY_RUN_TIMEOUT_S)
    try:
        asyncio.run(_build_app(deployment))
    except Exception as error:
        reason = " ".join(str(error).removeprefix("Error: ").split()) or type(error).__name__
        raise classify_startup_error(error)(f"the front end cannot start: {reason}"[:2000]) from error


async def _build_app(deployment: Deployment) -> None:
    client = ElasticClient(deployment.config, "inproc://input", "inproc://output", 0.0)
    await make_app(deployment, make_llm(deployment, client))
