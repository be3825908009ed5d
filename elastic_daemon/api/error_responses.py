"""The daemon's own error responses. They are built in vLLM's format, and converted for routes that have another."""

import contextlib
import json
from typing import Any

from starlette.responses import JSONResponse, Response

from elastic_daemon.api.route_policy import ErrorFormat

EVENT_STREAM = "text/event-stream"

ANTHROPIC_ERROR_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
}
"""The types that vLLM 0.36 uses, by status."""


class RejectedError(Exception):
    """Rejects the current request with `response`."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status_code)
        self.response = response


def error_body(code: int, type_: str, message: str) -> dict[str, Any]:
    return {"error": {"message": message, "type": type_, "param": None, "code": code}}


def error_response(code: int, type_: str, message: str, /, **headers: str) -> JSONResponse:
    return JSONResponse(error_body(code, type_, message), code, headers)


def bad_request(message: str) -> JSONResponse:
    return error_response(400, "BadRequestError", message)


def not_found(message: str) -> JSONResponse:
    return error_response(404, "NotFoundError", message)


def unavailable(message: str, retry_after_s: int = 5) -> JSONResponse:
    return error_response(503, "ServiceUnavailableError", message, **{"Retry-After": str(retry_after_s)})


def too_large(message: str) -> JSONResponse:
    return error_response(413, "BadRequestError", message)


def format_anthropic_error(status: int, body: bytes) -> bytes:
    """Convert the body of an error response to Anthropic's format."""
    type_ = ANTHROPIC_ERROR_TYPES.get(status, "api_error" if status >= 500 else "invalid_request_error")
    return _encode({"type": "error", "error": {"type": type_, "message": _parse_error(status, body)["message"]}})


def format_error_event(error_format: ErrorFormat, status: int, body: bytes) -> bytes:
    """Convert an error response to the end of a stream."""
    if error_format is ErrorFormat.ANTHROPIC:
        return b"event: error\ndata: %b\n\n" % format_anthropic_error(status, body)
    error = _parse_error(status, body)
    if error_format is ErrorFormat.OPENAI:
        return b"data: %b\n\ndata: [DONE]\n\n" % _encode({"error": error})
    code = "server_error" if status >= 500 else "invalid_request_error"
    event = {"type": "error", "code": code, "message": error["message"], "param": error.get("param")}
    return b"event: error\ndata: %b\n\n" % _encode({**event, "sequence_number": 0, "error": error})


def _parse_error(status: int, body: bytes) -> dict[str, Any]:
    """Return the `error` object of a body. Starlette's own errors, such as a 405, have none."""
    message = body.decode(errors="replace")
    with contextlib.suppress(ValueError):
        match json.loads(body):
            case {"error": {"message": str()} as error}:
                return dict(error)
            case {"detail": str(detail)}:
                message = detail
    return {"message": message, "type": "InternalServerError" if status >= 500 else "BadRequestError", "code": status}


def _encode(content: Any) -> bytes:
    return json.dumps(content, separators=(",", ":")).encode()
