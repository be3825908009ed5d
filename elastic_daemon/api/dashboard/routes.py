"""The page and its files, as they lie in `static/`: no build, nothing from another host."""

from __future__ import annotations

import hashlib
from importlib import resources

from fastapi import APIRouter, Request, Response
from fastapi.responses import JSONResponse

from elastic_daemon.api.error_responses import error_response

INDEX_FILE = "index.html"

CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}

CONTENT_SECURITY_POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
    )
)
"""Nothing inline, nothing from elsewhere, no frame around it, no text that becomes code."""

RESPONSE_HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",  # ask each time: the daemon may be another version by now
}


class _StaticFile:
    def __init__(self, name: str, content: bytes) -> None:
        self.content = content
        self.type = CONTENT_TYPES[name[name.rindex(".") :]]
        self.etag = f'"{hashlib.sha256(content).hexdigest()[:16]}"'


def load_static_files() -> dict[str, _StaticFile]:
    """All of `static/`, by name."""
    folder = resources.files("elastic_daemon.api.dashboard") / "static"
    return {entry.name: _StaticFile(entry.name, entry.read_bytes()) for entry in folder.iterdir() if entry.is_file()}


STATIC_FILES = load_static_files()
"""Read with this code: a supervisor that is forked later may find those of another version."""


def make_dashboard_router() -> APIRouter:
    router = APIRouter()

    @router.api_route("/dashboard", methods=["GET", "HEAD"])
    async def page(request: Request) -> Response:
        return _file_response(STATIC_FILES[INDEX_FILE], request)

    @router.api_route("/dashboard/{file}", methods=["GET", "HEAD"])
    async def part(file: str, request: Request) -> Response:
        """A script, a style sheet, the icon."""
        if file not in STATIC_FILES or file == INDEX_FILE:
            return _not_found(file)
        return _file_response(STATIC_FILES[file], request)

    return router


def _file_response(file: _StaticFile, request: Request) -> Response:
    headers = {**RESPONSE_HEADERS, "ETag": file.etag}
    if request.headers.get("if-none-match") == file.etag:
        return Response(status_code=304, headers=headers)
    return Response(file.content, headers={**headers, "Content-Type": file.type})


def _not_found(file: str) -> JSONResponse:
    return error_response(404, "NotFoundError", f"the dashboard has no file {file}")
