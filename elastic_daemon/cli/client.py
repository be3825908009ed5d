"""How the commands ask a daemon: over the Unix socket in its runtime directory, or over HTTP with `--url`.

TLS of the operator's commands: whose certificates they believe, and the one that they prove themselves with.
"""

from __future__ import annotations

import argparse
import os
import socket
import ssl
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from elastic_daemon.errors import ConfigError, DaemonRefused, DaemonUnreachable
from elastic_daemon.process.runtime_dir import http_socket_path
from elastic_daemon.process.runtime_files import LOCK_FILE
from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS
from elastic_daemon.settings.schema import api_key_header
from elastic_daemon.settings.tls import describe_os_error
from watchdog.system.runtime_dir import default_runtime_dir

PEM_CERTIFICATE, PEM_PRIVATE_KEY = b"-----BEGIN CERTIFICATE-----", b"PRIVATE KEY-----"


class _TlsFile(NamedTuple):
    """`named`: the flag or variable that names it."""

    source: str
    path: str

    def __str__(self) -> str:
        return f"{self.source} {self.path}"


def httpx_verify(url: str, tls: ssl.SSLContext | None) -> ssl.SSLContext | bool:
    """What a client of httpx checks certificates with: `tls`, else the usual authorities.

    Without TLS none: to read all authorities takes a tenth of a second, for each client.
    """
    return url.lower().startswith("https:") and (tls or True)


def make_client_ssl_context(
    environ: Mapping[str, str], cacert: Path | None = None, cert: Path | None = None, cert_key: Path | None = None
) -> ssl.SSLContext | None:
    """How a client of ours connects to an `https` address.

    It believes the authorities in the file that is given, and no others, or without one those of its library. It has
    the certificate that is given, for daemons that ask for one; None where neither is given.

    Raises:
        ConfigError: a file cannot be read, lacks what it should have, or does not belong to the other.
    """
    authorities, own, key = (
        _resolve_tls_file(flag, path, environ)
        for flag, path in zip(CLIENT_TLS_ENV_VARS, (cacert, cert, cert_key), strict=True)
    )
    if key is not None and own is None:
        raise ConfigError(f"{key}: the certificate that this key belongs to is needed too: give it with --cert")
    if authorities is None and own is None:
        return None
    context = _make_verify_context(authorities)
    if own is not None:
        _load_client_cert(context, own, key)
    return context


def _resolve_tls_file(flag: str, path: Path | None, environ: Mapping[str, str]) -> _TlsFile | None:
    if path is not None:
        return _TlsFile(flag, str(path))
    variable = CLIENT_TLS_ENV_VARS[flag]
    return _TlsFile(variable, os.path.expanduser(environ[variable])) if environ.get(variable) else None


def _make_verify_context(ca_file: _TlsFile | None) -> ssl.SSLContext:
    if ca_file is None:
        import httpx

        return httpx.create_ssl_context(trust_env=False)
    try:
        context = ssl.create_default_context(cafile=ca_file.path)
    except OSError as error:
        raise ConfigError(f"{ca_file}: {describe_os_error(error)}") from error
    # As curl and older versions of Python: 3.13 would refuse an authority that `openssl req -x509` has made.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _load_client_cert(context: ssl.SSLContext, cert: _TlsFile, key: _TlsFile | None) -> None:
    def no_password() -> str:
        # Without this OpenSSL would ask on the terminal, and a script would wait there for ever.
        raise ConfigError(f"{key or cert}: a key with a passphrase cannot be used")

    try:
        context.load_cert_chain(cert.path, key.path if key is not None else None, password=no_password)
    except OSError as error:
        raise ConfigError(_describe_cert_error(error, cert, key)) from error


def _describe_cert_error(error: OSError, cert: _TlsFile, key: _TlsFile | None) -> str:
    """What is wrong with which of the files: OpenSSL does not say."""
    for file, mark, what in ((cert, PEM_CERTIFICATE, "certificate"), (key or cert, PEM_PRIVATE_KEY, "private key")):
        try:
            found = mark in Path(file.path).read_bytes()
        except OSError as unread:
            return f"{file}: {describe_os_error(unread)}"
        if not found:
            hint = ": give its file with --cert-key" if mark is PEM_PRIVATE_KEY and key is None else ""
            return f"{file}: no {what} in it{hint}"
    if isinstance(error, ssl.SSLError) and error.reason == "KEY_VALUES_MISMATCH":
        return f"{key or cert}: this is not the key of the certificate in {cert.path}"
    return f"{cert}: {describe_os_error(error)}"


REQUEST_TIMEOUT_S = 10.0

CERT_VERIFY_FAILED = "CERTIFICATE_VERIFY_FAILED"
"""In the errors of OpenSSL: there is a server, and it is not known to be the one that was asked for."""

SERVICE_RUNTIME_DIR = Path("/run/elastic-daemon")
"""As systemd/elastic-daemon.service has it."""


def _is_closed_by_server(error: object) -> bool:
    """Whether there is a server, and it ended the connection. Not all say why (by an alert of TLS)."""
    kinds = (httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)
    return isinstance(error, kinds) or "ALERT" in str(error)


def _is_listening(runtime_dir: Path) -> bool:
    """Whether a daemon listens there that this user may ask. One that was killed has left its socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(http_socket_path(runtime_dir))
        except BlockingIOError:  # many ask it at once
            return True
        except OSError:
            return False
    return True


def find_runtime_dir(*, mutating: bool) -> tuple[Path, Path | None]:
    """Of the user's own daemon, else of the system's service. Where neither runs, the service's comes second."""
    own, service = default_runtime_dir(), SERVICE_RUNTIME_DIR
    if own == service:
        return own, None
    if not _is_listening(service):
        return own, None if _is_listening(own) else service
    # What is meant for a daemon that has died, or still starts, must not reach another one.
    if not (os.path.lexists(own / LOCK_FILE) or os.path.lexists(http_socket_path(own))):
        if mutating:
            print(f"elastic-daemon: this is about the system's service, in {service}", file=sys.stderr)
        return service, None
    other = f"for the system's service give --runtime-dir {service}"
    print(f"elastic-daemon: this is about your own daemon, in {own}; {other}", file=sys.stderr)
    return own, None


@dataclass(frozen=True)
class DaemonEndpoint:
    """Where to ask: at `url`, or without one on the socket of the daemon that uses `runtime_dir`.

    `tls`: what certificates are checked with, and what this side proves itself with; None: the usual authorities, and
    nothing. `missed`: another runtime directory where none was found.
    """

    runtime_dir: Path
    url: str | None = None
    tls: ssl.SSLContext | None = None
    also_tried: Path | None = None

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace) -> DaemonEndpoint:
        """Raises ConfigError where a file that is named for TLS cannot be used."""
        tls = make_client_ssl_context(os.environ, arguments.cacert, arguments.cert, arguments.cert_key)
        command = getattr(arguments, "command", None)
        # A drill looks for the user's own daemon only: without one it starts one, and kills no rank of the service's.
        if arguments.runtime_dir or arguments.url or command == "drill":
            return cls(arguments.runtime_dir or default_runtime_dir(), arguments.url, tls)
        runtime_dir, missed = find_runtime_dir(mutating=command not in ("status", "events"))
        return cls(runtime_dir, None, tls, missed)

    @property
    def address(self) -> str:
        return self.url or http_socket_path(self.runtime_dir)

    @property
    def base_url(self) -> str:
        return (self.url or "http://daemon").rstrip("/")

    def client(
        self, timeout: httpx.Timeout | float = REQUEST_TIMEOUT_S, headers: Mapping[str, str] | None = None
    ) -> httpx.Client:
        transport = None if self.url else httpx.HTTPTransport(uds=http_socket_path(self.runtime_dir), verify=False)
        sent = api_key_header() if headers is None else headers
        return httpx.Client(
            transport=transport,
            verify=httpx_verify(self.base_url, self.tls),
            timeout=timeout,
            trust_env=False,
            headers=sent,
        )

    def async_client(self) -> httpx.AsyncClient:
        transport = None if self.url else httpx.AsyncHTTPTransport(uds=http_socket_path(self.runtime_dir), verify=False)
        return httpx.AsyncClient(
            transport=transport,
            verify=httpx_verify(self.base_url, self.tls),
            timeout=REQUEST_TIMEOUT_S,
            trust_env=False,
            headers=api_key_header(),
        )

    def unreachable_error(self, error: object, *, mutating: bool = False) -> DaemonUnreachable:
        """`order`: whether it was one that has got no answer."""
        why = str(error).rstrip(".") or type(error).__name__
        hint = "start one with `elastic-daemon serve`"
        if CERT_VERIFY_FAILED in why:
            hint = "name the authority of its certificate with --cacert, and in --url a name that is in it"
        elif self.base_url.startswith("https:") and _is_closed_by_server(error):
            hint = "it may ask for a certificate of its clients (--ssl-cert-reqs): give one with --cert and --cert-key"
        elif mutating and (_is_closed_by_server(error) or isinstance(error, httpx.ReadTimeout)):
            hint = "the order may have been taken: look at `elastic-daemon status` before you give it again"
        where = self.address
        if self.also_tried is not None:
            where += f" or {http_socket_path(self.also_tried)}"
            if self.also_tried.is_dir() and not os.access(self.also_tried, os.X_OK):
                hint += f", or ask as root: others cannot look into {self.also_tried}"
        return DaemonUnreachable(f"no daemon answers at {where}: {why}, {hint}")

    def get(self, path: str, **params: Any) -> Any:
        """The JSON body of a control route. Raises DaemonUnreachable, and AnswerRefused where a key is wanted."""
        try:
            with self.client() as client:
                answer = client.get(self.base_url + path, params=params)
                body = answer.json()
        except (httpx.TransportError, httpx.InvalidURL) as error:
            raise self.unreachable_error(error) from error
        except ValueError as error:
            raise self.unreachable_error(f"the answer to {path} is not JSON") from error
        if answer.status_code in (401, 403):
            raise self.refused_error(path, answer)
        return body

    def refused_error(self, path: str, response: httpx.Response) -> DaemonRefused:
        """What to tell of an answer, which has been read, that has an error instead of what was asked for."""
        try:
            error = response.json()["error"]
            why = error["message"] if isinstance(error, dict) else error
        except (ValueError, LookupError, TypeError):
            why = f"HTTP status {response.status_code}"
        hint = "; give a key of the daemon in ELASTIC_API_KEY" if response.status_code == 401 else ""
        return DaemonRefused(f"{path}: {str(why).rstrip('.')}{hint}")

    def health(self) -> dict[str, Any]:
        """The body of `/health`. Raises DaemonUnreachable."""
        return self.validate_health(self.get("/health"))

    def events(self, since: int = 0) -> list[dict[str, Any]]:
        """Events after id `since`, oldest first. Raises DaemonUnreachable."""
        body = self.get("/events", since=since)
        if not isinstance(body, list):
            raise self.unreachable_error("the answer to /events is none of this daemon's")
        return body

    def validate_health(self, body: Any) -> dict[str, Any]:
        """`body`, if it is one of `/health`. Raises DaemonUnreachable."""
        if not isinstance(body, dict) or "status" not in body:
            error = body.get("error") if isinstance(body, dict) else None
            raise self.unreachable_error(error or "the answer to /health is none of this daemon's")
        return body
