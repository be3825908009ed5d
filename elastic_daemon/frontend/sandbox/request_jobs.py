"""Runs a request's job in a sandbox, with errors that vLLM's routes turn into 400 and 503."""

from collections.abc import Callable
from typing import Any

from vllm.exceptions import VLLMValidationError

from elastic_daemon.frontend.middleware.key_isolation import CURRENT_CLIENT
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.sandbox.pool import JobTooExpensiveError, SandboxPool, SandboxUnavailableError


async def run_for_request(sandboxes: SandboxPool, activity: str, function: Callable[..., Any], *args: Any) -> Any:
    try:
        return await sandboxes.run(activity, function, *args, client=CURRENT_CLIENT.get())
    except JobTooExpensiveError as error:
        raise VLLMValidationError(str(error)) from None
    except SandboxUnavailableError as error:
        raise NotServedError(str(error)) from None
