"""The vLLM routes that the daemon serves, and what each one needs. The supervisor uses this too, without vLLM."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from starlette.routing import compile_path


class ErrorFormat(Enum):
    OPENAI = auto()
    RESPONSES = auto()
    """As `OPENAI`, except for the error event of a stream."""
    ANTHROPIC = auto()


@dataclass(frozen=True)
class RoutePolicy:
    method: str
    needs_rank: bool = False
    """The route starts generation. Only such requests are queued and held."""
    can_stream: bool = False
    error_format: ErrorFormat = ErrorFormat.OPENAI
    priority_header: bool = True
    priority_field: bool = True
    """Where vLLM reads a request's priority. The header wins over the body's field."""
    enabled_by: str | None = None
    """The vLLM argument without which the route is not mounted."""
    is_known: bool = True


ROUTE_POLICIES: Final[Mapping[str, RoutePolicy]] = {
    "/v1/completions": RoutePolicy("POST", needs_rank=True, can_stream=True),
    "/v1/chat/completions": RoutePolicy("POST", needs_rank=True, can_stream=True),
    "/v1/chat/completions/batch": RoutePolicy("POST", needs_rank=True, priority_header=False),
    "/v1/messages": RoutePolicy(
        "POST", needs_rank=True, can_stream=True, error_format=ErrorFormat.ANTHROPIC, priority_field=False
    ),
    "/v1/messages/count_tokens": RoutePolicy("POST", error_format=ErrorFormat.ANTHROPIC),
    "/v1/responses": RoutePolicy("POST", needs_rank=True, can_stream=True, error_format=ErrorFormat.RESPONSES),
    "/v1/responses/{response_id}": RoutePolicy("GET", can_stream=True, error_format=ErrorFormat.RESPONSES),
    "/v1/responses/{response_id}/cancel": RoutePolicy("POST", error_format=ErrorFormat.RESPONSES),
    "/v1/models": RoutePolicy("GET"),
    "/tokenize": RoutePolicy("POST"),
    "/detokenize": RoutePolicy("POST"),
    "/version": RoutePolicy("GET"),
    "/kv_event_sources": RoutePolicy("GET"),
    "/tokenizer_info": RoutePolicy("GET", enabled_by="enable_tokenizer_info_endpoint"),
    "/load": RoutePolicy("GET", enabled_by="enable_server_load_tracking"),
    "/v1/completions/render": RoutePolicy("POST", enabled_by="enable_scale_out"),
    "/v1/chat/completions/render": RoutePolicy("POST", enabled_by="enable_scale_out"),
    "/v1/messages/render": RoutePolicy("POST", error_format=ErrorFormat.ANTHROPIC, enabled_by="enable_scale_out"),
    "/v1/responses/render": RoutePolicy("POST", error_format=ErrorFormat.RESPONSES, enabled_by="enable_scale_out"),
    "/inference/v1/render_fingerprint": RoutePolicy("GET", enabled_by="enable_scale_out"),  # since vLLM 0.36
}
"""tests/contract/frontend/test_vllm_routes.py lists why each of vLLM's other routes is not served."""

_PATTERNS = tuple((compile_path(template)[0], policy) for template, policy in ROUTE_POLICIES.items())


def get_route_policy(method: str, path: str, root_path: str | None = None) -> RoutePolicy:
    """Return the policy for a request. An unknown path or method needs nothing, and so gets its 404 or 405 at once.

    This must match paths exactly as Starlette's router does, or a request could bypass the gates.
    """
    if root_path and path.startswith(f"{root_path}/"):
        path = path.removeprefix(root_path)
    if (exact := ROUTE_POLICIES.get(path)) is not None and exact.method == method:
        return exact
    unknown = RoutePolicy(method, is_known=False)
    for pattern, policy in _PATTERNS:
        if pattern.match(path):
            if policy.method == method:
                return policy
            unknown = RoutePolicy(method, error_format=policy.error_format, is_known=False)
    return unknown
