"""The front end's application, built before any rank is loaded where flags can be judged in no other way."""

from __future__ import annotations

import asyncio
import signal
from functools import partial

import structlog

from elastic_daemon.frontend.engine.client import ElasticClient
from elastic_daemon.frontend.openai_app import make_app, make_llm
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error

log = structlog.get_logger(__name__)

DRY_RUN_FLAGS = ("chat_template", "default_chat_template_kwargs", "reasoning_parser", "tool_call_parser", "tool_server")
"""Flags that need more to be judged: the model's tokenizer, or another server."""

DRY_RUN_TIMEOUT_S = 60
"""Longest a rehearsal may take; what takes longer is not judged."""


def dry_run_app(deployment: Deployment) -> None:
    """Where flags ask for it: build the front end's application in a fork, without engines, and see what it says.

    Raises:
        ConfigError: with the reason for which a front end would not start.
        StartError: likewise, if the reason may pass, such as a tool server that is not up yet.
    """
    args = deployment.args
    if not any(getattr(args, flag) for flag in DRY_RUN_FLAGS):
        return
    try:
        run_in_fork(partial(_run_dry_run, deployment), "rehearses the front end")
    except RuntimeError:  # it took too long, or ended without a reason
        log.warning("flags_not_judged", flags=[to_flag(flag) for flag in DRY_RUN_FLAGS if getattr(args, flag)])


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
