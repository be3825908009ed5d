"""The client for the daemon's watchdog routes on `http.sock`. docs/watchdog.md describes the protocol.

An HTTP library would double the watchdog's memory use of 58 MB for a few small requests per second.
Requests use HTTP/1.0, so a response simply ends when the connection closes.
"""

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from watchdog.bindings import Bindings, parse_bindings
from watchdog.errors import DaemonError, DaemonNotReady, DaemonUnreachable, StaleEpoch
from watchdog.policy.fitness import GpuFitness
from watchdog.policy.tracker import VerdictUpdate

SOCKET_NAME = "http.sock"
REQUEST_TIMEOUT_S = 2.0


class HttpResponse(NamedTuple):
    status: int
    body: bytes


async def send_request(
    socket_path: Path, method: str, path: str, body: Any = None, timeout_s: float = REQUEST_TIMEOUT_S
) -> HttpResponse:
    """Send `body` as JSON and return the response. Raise OSError, TimeoutError, or ValueError if it is not HTTP."""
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
    """Parse a complete response. Raise ValueError if it is truncated or not HTTP."""
    head, separator, body = data.partition(b"\r\n\r\n")
    status_line, *lines = head.split(b"\r\n")
    version, _, rest = status_line.partition(b" ")
    if not separator or not version.startswith(b"HTTP/1.") or not rest[:3].isdigit():
        raise ValueError(f"not an HTTP response: {data[:80]!r}")
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(b":") for line in lines)}
    if (length := headers.get(b"content-length")) is not None and int(length) != len(body):
        raise ValueError(f"received {len(body)} of {int(length)} response bytes")
    return HttpResponse(int(rest[:3]), body)


class DaemonClient:
    """Calls the daemon. Methods raise DaemonUnreachable, or DaemonError for an invalid response or a refusal.

    The `put_` methods also raise DaemonNotReady for 5xx, and `put_verdict` raises StaleEpoch for 409.
    """

    def __init__(self, runtime_dir: Path) -> None:
        self._socket_path = runtime_dir / SOCKET_NAME

    async def get_bindings(self) -> Bindings:
        response = await self._request("GET", "/watchdog/bindings")
        if response.status != 200:
            raise DaemonError(f"GET /watchdog/bindings returned {response.status}")
        try:
            body = json.loads(response.body)
        except ValueError as error:
            raise DaemonError("the daemon's bindings are not valid JSON") from error
        return parse_bindings(body)

    async def put_verdict(self, update: VerdictUpdate) -> None:
        response = await self._request("PUT", f"/watchdog/verdicts/{update.id}", update.to_json())
        if response.status == 409:
            raise StaleEpoch(f"epoch {update.epoch} is not the current epoch")
        _raise_for_status(response)

    async def put_gpus(self, gpus: Sequence[GpuFitness]) -> None:
        _raise_for_status(await self._request("PUT", "/watchdog/gpus", {"gpus": [gpu.to_json() for gpu in gpus]}))

    async def put_standstill(self, epoch: int, reason: str, patience_s: float) -> None:
        body = {"epoch": epoch, "reason": reason, "patience_s": patience_s}
        _raise_for_status(await self._request("PUT", "/watchdog/standstill", body))

    async def _request(self, method: str, path: str, body: Any = None) -> HttpResponse:
        try:
            return await send_request(self._socket_path, method, path, body)
        except (OSError, EOFError, ValueError) as error:
            raise DaemonUnreachable(f"{self._socket_path}: {str(error) or type(error).__name__}") from error


def _raise_for_status(response: HttpResponse) -> None:
    if response.status >= 500:
        raise DaemonNotReady(f"the daemon returned {response.status}")
    if response.status >= 300:
        detail = response.body.decode(errors="replace")[:200]
        raise DaemonError(f"the daemon refused the request: {response.status} {detail}")
