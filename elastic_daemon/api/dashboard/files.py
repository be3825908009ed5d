"""Serves the files in `static/` unchanged. The page needs no build step and loads nothing from other origins."""

import hashlib
from importlib import resources
from pathlib import PurePath

from starlette.requests import Request
from starlette.responses import Response

from elastic_daemon.api.error_responses import not_found

INDEX_FILE = "index.html"

CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}

CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)

RESPONSE_HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",  # always revalidate, since the daemon may have been upgraded
}

STATIC_FILES = {
    entry.name: entry.read_bytes()
    for entry in (resources.files("elastic_daemon.api.dashboard") / "static").iterdir()
    if entry.is_file()
}
"""Read at import time, because a supervisor that is forked later could find the files of another version on disk."""


def respond_with_file(path: str, request: Request) -> Response:
    """`path` is `/dashboard` for the page, or `/dashboard/NAME`."""
    name = path.removeprefix("/dashboard").removeprefix("/")
    if name == INDEX_FILE or (name := name or INDEX_FILE) not in STATIC_FILES:
        return not_found(f"the dashboard has no file {name}")
    etag = f'"{hashlib.sha256(STATIC_FILES[name]).hexdigest()[:16]}"'
    headers = {**RESPONSE_HEADERS, "ETag": etag}
    if request.headers.get("if-none-match") == etag:
        return Response(status_code=304, headers=headers)
    return Response(STATIC_FILES[name], headers={**headers, "Content-Type": CONTENT_TYPES[PurePath(name).suffix]})
