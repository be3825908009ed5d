"""What a front end would import of vLLM after its fork. By then the files may be those of another version."""

from __future__ import annotations

import contextlib
import importlib

PRELOADED_MODULES = (
    "vllm.entrypoints.anthropic.api_router",
    "vllm.entrypoints.cohere.api_router",
    "vllm.entrypoints.generate.generative_scoring.api_router",
    "vllm.entrypoints.generate.structured_decisions.api_router",
    "vllm.entrypoints.openai.chat_completion.api_router",
    "vllm.entrypoints.openai.completion.api_router",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.entrypoints.scale_out.derender.serving",
    "vllm.entrypoints.scale_out.factories",
    "vllm.entrypoints.scale_out.render.serving",
    "vllm.entrypoints.scale_out.token_in_token_out.serving",
    "vllm.entrypoints.serve.utils.fingerprint",
    "vllm.v1.structured_output.backend_lm_format_enforcer",
)
"""As it builds vLLM's application; the last one for the first request with a grammar."""


def preload_frontend_modules() -> None:
    for name in PRELOADED_MODULES:
        with contextlib.suppress(ImportError):  # not each version has them all; a front end says what it lacks
            importlib.import_module(name)
