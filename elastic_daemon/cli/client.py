"""How the commands ask a daemon: over the Unix socket in its runtime directory, or over HTTP with `--url`."""

from __future__ import annotations

import argparse
import os
import socket
import ssl
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from elastic_daemon.cli.client_tls import client_tls, verification
from elastic_daemon.errors import AnswerRefused, DaemonUnreachable
from elastic_daemon.host.runtime_dir import http_socket
from elastic_daemon.host.runtime_files import LOCK
from elastic_daemon.settings.settings import key_header
from watchdog.runtime_dir import default_runtime_dir

TIMEOUT_S = 10.0

UNPROVEN = "CERTIFICATE_VERIFY_FAILED"
"""In the errors of OpenSSL: there is a server, and it is not known to be the one that was asked for."""

SERVICE_RUNTIME_DIR = Path("/run/elastic-daemon")
"""As systemd/elastic-daemon.service has it."""


def _hung_up(error: object) -> bool:
    """Whether there is a server, and it ended the connection. Not all say why (by an alert of TLS)."""
    kinds = (httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)
    return isinstance(error, kinds) or "ALERT" in str(error)


def _is_served(runtime_dir: Path) -> bool:
    """Whether a daemon listens there that this user may ask. One that was killed has left its socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(http_socket(runtime_dir))
        except BlockingIOError:  # many ask it at once
            return True
        except OSError:
            return False
    return True


def find_runtime_dir(*, order: bool) -> tuple[Path, Path | None]:
    """Of the user's own daemon, else of the system's service. Where neither runs, the service's comes second."""
    own, service = default_runtime_dir(), SERVICE_RUNTIME_DIR
    if own == service:
        return own, None
    if not _is_served(service):
        return own, None if _is_served(own) else service
    # What is meant for a daemon that has died, or still starts, must not reach another one.
    if not (os.path.lexists(own / LOCK) or os.path.lexists(http_socket(own))):
        if order:
            print(f"elastic-daemon: this is about the system's service, in {service}", file=sys.stderr)
        return service, None
    other = f"for the system's service give --runtime-dir {service}"
    print(f"elastic-daemon: this is about your own daemon, in {own}; {other}", file=sys.stderr)
    return own, None


@dataclass(frozen=True)
class Target:
    """Where to ask: at `url`, or without one on the socket of the daemon that uses `runtime_dir`.

    `tls`: what certificates are checked with, and what this side proves itself with; None: the usual authorities, and
    nothing. `missed`: another runtime directory where none was found.
    """

    runtime_dir: Path
    url: str | None = None
    tls: ssl.SSLContext | None = None
    missed: Path | None = None

    @classmethod
    def of(cls, arguments: argparse.Namespace) -> Target:
        """Raises ConfigError where a file that is named for TLS cannot be used."""
        tls = client_tls(os.environ, arguments.cacert, arguments.cert, arguments.cert_key)
        command = getattr(arguments, "command", None)
        # A drill looks for the user's own daemon only: without one it starts one, and kills no rank of the service's.
        if arguments.runtime_dir or arguments.url or command == "drill":
            return cls(arguments.runtime_dir or default_runtime_dir(), arguments.url, tls)
        runtime_dir, missed = find_runtime_dir(order=command not in ("status", "events"))
        return cls(runtime_dir, None, tls, missed)

    @property
    def where(self) -> str:
        return self.url or http_socket(self.runtime_dir)

    @property
    def base_url(self) -> str:
        return (self.url or "http://daemon").rstrip("/")

    def client(
        self, timeout: httpx.Timeout | float = TIMEOUT_S, headers: Mapping[str, str] | None = None
    ) -> httpx.Client:
        transport = None if self.url else httpx.HTTPTransport(uds=http_socket(self.runtime_dir), verify=False)
        sent = key_header() if headers is None else headers
        return httpx.Client(
            transport=transport,
            verify=verification(self.base_url, self.tls),
            timeout=timeout,
            trust_env=False,
            headers=sent,
        )

    def async_client(self) -> httpx.AsyncClient:
        transport = None if self.url else httpx.AsyncHTTPTransport(uds=http_socket(self.runtime_dir), verify=False)
        return httpx.AsyncClient(
            transport=transport,
            verify=verification(self.base_url, self.tls),
            timeout=TIMEOUT_S,
            trust_env=False,
            headers=key_header(),
        )

    def unreachable(self, error: object, *, order: bool = False) -> DaemonUnreachable:
        """`order`: whether it was one that has got no answer."""
        why = str(error).rstrip(".") or type(error).__name__
        hint = "start one with `elastic-daemon serve`"
        if UNPROVEN in why:
            hint = "name the authority of its certificate with --cacert, and in --url a name that is in it"
        elif self.base_url.startswith("https:") and _hung_up(error):
            hint = "it may ask for a certificate of its clients (--ssl-cert-reqs): give one with --cert and --cert-key"
        elif order and (_hung_up(error) or isinstance(error, httpx.ReadTimeout)):
            hint = "the order may have been taken: look at `elastic-daemon status` before you give it again"
        where = self.where
        if self.missed is not None:
            where += f" or {http_socket(self.missed)}"
            if self.missed.is_dir() and not os.access(self.missed, os.X_OK):
                hint += f", or ask as root: others cannot look into {self.missed}"
        return DaemonUnreachable(f"no daemon answers at {where}: {why}, {hint}")

    def get(self, path: str, **params: Any) -> Any:
        """The JSON body of a control route. Raises DaemonUnreachable, and AnswerRefused where a key is wanted."""
        try:
            with self.client() as client:
                answer = client.get(self.base_url + path, params=params)
                body = answer.json()
        except (httpx.TransportError, httpx.InvalidURL) as error:
            raise self.unreachable(error) from error
        except ValueError as error:
            raise self.unreachable(f"the answer to {path} is not JSON") from error
        if answer.status_code in (401, 403):
            raise self.refused(path, answer)
        return body

    def refused(self, path: str, answer: httpx.Response) -> AnswerRefused:
        """What to tell of an answer, which has been read, that has an error instead of what was asked for."""
        try:
            error = answer.json()["error"]
            why = error["message"] if isinstance(error, dict) else error
        except (ValueError, LookupError, TypeError):
            why = f"HTTP status {answer.status_code}"
        hint = "; give a key of the daemon in ELASTIC_API_KEY" if answer.status_code == 401 else ""
        return AnswerRefused(f"{path}: {str(why).rstrip('.')}{hint}")

    def health(self) -> dict[str, Any]:
        """The body of `/health`. Raises DaemonUnreachable."""
        return self.as_health(self.get("/health"))

    def events(self, since: int = 0) -> list[dict[str, Any]]:
        """Events after id `since`, oldest first. Raises DaemonUnreachable."""
        body = self.get("/events", since=since)
        if not isinstance(body, list):
            raise self.unreachable("the answer to /events is none of this daemon's")
        return body

    def as_health(self, body: Any) -> dict[str, Any]:
        """`body`, if it is one of `/health`. Raises DaemonUnreachable."""
        if not isinstance(body, dict) or "status" not in body:
            error = body.get("error") if isinstance(body, dict) else None
            raise self.unreachable(error or "the answer to /health is none of this daemon's")
        return body
