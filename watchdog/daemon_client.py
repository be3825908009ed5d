"""The daemon's watchdog routes, over its Unix socket `http.sock` in the runtime directory.

    GET /watchdog/bindings       200: see bindings.py
    PUT /watchdog/verdicts/{id}  200 or 204: taken in (again, if it was known); 409: the epoch is stale;
                                 404: no such GPU or rank; 422 or another 4xx: refused for good
    PUT /watchdog/gpus           204; 503: the daemon is not configured yet; body: see fitness.py
    PUT /watchdog/standstill     204; body: {"epoch": 7, "reason": "…", "patience_s": 29.0}

The body of a verdict:

    {"id": "5f0c2a91-3", "gpu": "GPU-…", "epoch": 7, "verdict": "exclude", "signal": "xid:79", "reason": "…",
     "act": true, "held": null, "at": 1790000000.0,
     "evidence": [{"signal": "xid:79", "first": 1790000000.0, "last": 1790000000.0, "count": 1}]}

with `"rank": 2, "incarnation": 14` in place of `gpu` for a rank. `verdict`: ok, suspect, restart-rank, drain, exclude.
Only with `act` true is anything to be done; `held` says why it is false for a verdict that would act (observe mode, or
the breaker). A later verdict on the same GPU or rank replaces the earlier one.

One HTTP request to a server on a Unix socket, with the standard library only.

A client library would double the watchdog's memory (`docs/performance.md`) for two kinds of small requests a second to
a server of our own. The request is HTTP/1.0: its answer ends with the connection, so nothing has to be taken apart.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from watchdog.bindings import Bindings, parse_bindings
from watchdog.errors import DaemonError, DaemonNotReady, DaemonUnreachable, StaleEpoch
from watchdog.policy.fitness import GpuFitness
from watchdog.policy.tracker import VerdictUpdate


@dataclass(frozen=True)
class HttpResponse:
    status: int
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode(errors="replace")


async def send_request(
    socket_path: Path, method: str, path: str, body: Any = None, timeout_s: float = 2.0
) -> HttpResponse:
    """Send `body` as JSON and return the answer.

    Raises OSError, TimeoutError when the answer is not complete in time, ValueError when it is no HTTP.
    """
    content = b"" if body is None else json.dumps(body).encode()
    head = f"{method} {path} HTTP/1.0\r\nHost: daemon\r\nContent-Length: {len(content)}\r\n"
    head += "Content-Type: application/json\r\n\r\n"
    async with asyncio.timeout(timeout_s):
        reader, writer = await asyncio.open_unix_connection(socket_path)
        try:
            writer.write(head.encode() + content)
            await writer.drain()
            return parse_response(await reader.read())
        finally:
            writer.close()


def parse_response(data: bytes) -> HttpResponse:
    """Raises ValueError when it is no HTTP, or less than its server meant to send."""
    head, found, body = data.partition(b"\r\n\r\n")
    first, *lines = head.split(b"\r\n")
    version, _, rest = first.partition(b" ")
    if not found or not version.startswith(b"HTTP/1.") or not rest[:3].isdigit():
        raise ValueError(f"no HTTP answer: {data[:80]!r}")
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(b":") for line in lines)}
    if (length := headers.get(b"content-length")) is not None and int(length) != len(body):
        raise ValueError(f"{len(body)} bytes of an answer of {int(length)}")
    return HttpResponse(int(rest[:3]), body)


SOCKET_NAME = "http.sock"
REQUEST_TIMEOUT_S = 2.0


class DaemonClient:
    """All methods raise DaemonUnreachable; and DaemonError for an answer that is not as agreed, or a refusal."""

    def __init__(self, runtime_dir: Path) -> None:
        self._socket_path = runtime_dir / SOCKET_NAME

    async def get_bindings(self) -> Bindings:
        answer = await self._request("GET", "/watchdog/bindings")
        if answer.status != 200:
            raise DaemonError(f"GET /watchdog/bindings answered {answer.status}")
        try:
            body = json.loads(answer.body)
        except ValueError as error:
            raise DaemonError("the daemon's bindings are no JSON") from error
        return parse_bindings(body)

    async def put_verdict(self, update: VerdictUpdate) -> None:
        """Raises StaleEpoch, and DaemonNotReady for 5xx, too."""
        answer = await self._request("PUT", f"/watchdog/verdicts/{update.id}", update.to_json())
        if answer.status == 409:
            raise StaleEpoch(f"epoch {update.epoch} is over")
        _raise_for_status(answer)

    async def put_gpus(self, gpus: Sequence[GpuFitness]) -> None:
        """Raises DaemonNotReady for 5xx, too."""
        _raise_for_status(await self._request("PUT", "/watchdog/gpus", {"gpus": [gpu.to_json() for gpu in gpus]}))

    async def put_standstill(self, epoch: int, reason: str, patience_s: float) -> None:
        body = {"epoch": epoch, "reason": reason, "patience_s": patience_s}
        _raise_for_status(await self._request("PUT", "/watchdog/standstill", body))

    async def _request(self, method: str, path: str, body: Any = None) -> HttpResponse:
        try:
            return await send_request(self._socket_path, method, path, body, REQUEST_TIMEOUT_S)
        except (OSError, EOFError, TimeoutError, ValueError) as error:
            raise DaemonUnreachable(f"{self._socket_path}: {str(error) or type(error).__name__}") from error


def _raise_for_status(response: HttpResponse) -> None:
    if response.status >= 500:
        raise DaemonNotReady(f"the daemon answered {response.status}")
    if response.status >= 300:
        raise DaemonError(f"the daemon refused it: {response.status} {response.text[:200]}")
