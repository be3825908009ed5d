"""The commands' client for the daemon, over the Unix socket in its runtime directory or over HTTP(S) with `--url`."""

from __future__ import annotations

import argparse
import os
import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from elastic_daemon.cli.client_arguments import SERVICE_CONFIG, SERVICE_RUNTIME_DIR
from elastic_daemon.errors import ConfigError, DaemonRefused, DaemonUnreachable
from elastic_daemon.node.runtime.directory import http_socket_path
from elastic_daemon.node.runtime.files import LOCK_FILE
from elastic_daemon.settings.environment import CLIENT_TLS_ENV_VARS, api_key_header
from elastic_daemon.settings.tls import describe_os_error
from watchdog.system.runtime_dir import configured_runtime_dir, default_runtime_dir
from watchdog.system.terminal import print_error

PEM_CERTIFICATE, PEM_PRIVATE_KEY = b"-----BEGIN CERTIFICATE-----", b"PRIVATE KEY-----"

REQUEST_TIMEOUT_S = 10.0


class _TlsFile(NamedTuple):
    """A PEM file, and the flag or environment variable that named it."""

    source: str
    path: str

    def __str__(self) -> str:
        return f"{self.source} {self.path}"


def httpx_verify(url: str, tls: ssl.SSLContext | None) -> ssl.SSLContext | bool:
    """Return httpx's `verify` argument. It is False for plain HTTP, since loading the default CAs takes 0.1 s."""
    return url.lower().startswith("https:") and (tls or True)


def make_client_ssl_context(
    environ: Mapping[str, str], cacert: Path | None = None, cert: Path | None = None, cert_key: Path | None = None
) -> ssl.SSLContext | None:
    """Return the TLS context for a custom CA file, a client certificate or both, or None if neither is given.

    A CA file replaces the default CAs. Raises ConfigError for an unreadable, incomplete or mismatched file.
    """
    ca_file, cert_file, key_file = (
        _resolve_tls_file(flag, path, environ)
        for flag, path in zip(CLIENT_TLS_ENV_VARS, (cacert, cert, cert_key), strict=True)
    )
    if key_file is not None and cert_file is None:
        raise ConfigError(f"{key_file}: a private key requires its certificate; pass it with --cert")
    if ca_file is None and cert_file is None:
        return None
    context = _make_verify_context(ca_file)
    if cert_file is not None:
        _load_client_cert(context, cert_file, key_file)
    return context


def _resolve_tls_file(flag: str, path: Path | None, environ: Mapping[str, str]) -> _TlsFile | None:
    if path is not None:
        return _TlsFile(flag, str(path))
    variable = CLIENT_TLS_ENV_VARS[flag]
    return _TlsFile(variable, os.path.expanduser(environ[variable])) if environ.get(variable) else None


def _make_verify_context(ca_file: _TlsFile | None) -> ssl.SSLContext:
    if ca_file is None:
        return httpx.create_ssl_context(trust_env=False)
    try:
        context = ssl.create_default_context(cafile=ca_file.path)
    except OSError as error:
        raise ConfigError(f"{ca_file}: {describe_os_error(error)}") from error
    # Python's default would reject a CA made by `openssl req -x509`, which curl accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _load_client_cert(context: ssl.SSLContext, cert: _TlsFile, key: _TlsFile | None) -> None:
    def no_password() -> str:  # OpenSSL would otherwise prompt on the terminal and block a script forever
        raise ConfigError(f"{key or cert}: keys with a passphrase are not supported")

    try:
        context.load_cert_chain(cert.path, key.path if key is not None else None, password=no_password)
    except OSError as error:
        raise ConfigError(_describe_cert_error(error, cert, key)) from error


def _describe_cert_error(error: OSError, cert: _TlsFile, key: _TlsFile | None) -> str:
    """Find out which file is at fault, which OpenSSL does not report."""
    for file, marker, kind in ((cert, PEM_CERTIFICATE, "certificate"), (key or cert, PEM_PRIVATE_KEY, "private key")):
        try:
            content = Path(file.path).read_bytes()
        except OSError as read_error:
            return f"{file}: {describe_os_error(read_error)}"
        if marker not in content:
            hint = "; pass it with --cert-key" if marker is PEM_PRIVATE_KEY and key is None else ""
            return f"{file}: contains no {kind}{hint}"
    if isinstance(error, ssl.SSLError) and error.reason == "KEY_VALUES_MISMATCH":
        return f"{key or cert}: the key does not match the certificate in {cert.path}"
    return f"{cert}: {describe_os_error(error)}"


def _is_closed_by_server(error: object) -> bool:
    """Return whether a server accepted the connection and then closed it, with or without a TLS alert."""
    return isinstance(error, httpx.ReadError | httpx.WriteError | httpx.RemoteProtocolError) or "ALERT" in str(error)


def _is_listening(runtime_dir: Path) -> bool:
    """Return whether this user can connect. The socket file alone proves nothing: a killed daemon leaves it behind."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(http_socket_path(runtime_dir))
        except BlockingIOError:  # the backlog is full
            return True
        except OSError:
            return False
    return True


def find_runtime_dir(*, mutating: bool) -> tuple[Path, Path | None]:
    """Return the runtime directory of the user's own daemon, or else that of the system service.

    If neither is running or installed, return the user's directory and, as the second item, the service's.
    """
    own, service = default_runtime_dir(), SERVICE_RUNTIME_DIR
    if own == service:
        return own, None
    if not (_is_listening(service) or os.path.exists(SERVICE_CONFIG)):
        return own, None if _is_listening(own) else service
    # A command meant for a daemon that has crashed or is still starting must not reach another daemon.
    if not (os.path.lexists(own / LOCK_FILE) or os.path.lexists(http_socket_path(own))):
        if mutating:
            print_error(f"elastic-daemon: using the system service in {service}")
        return service, None
    hint = f"for the system service, pass --runtime-dir {service}"
    print_error(f"elastic-daemon: using your own daemon in {own}; {hint}")
    return own, None


def _find_configured_runtime_dir() -> Path | None:
    """Return the directory that `serve` would take from the environment or its file. Raises ConfigError."""
    if (directory := configured_runtime_dir()) is not None or not os.environ.get("ELASTIC_CONFIG"):
        return directory
    from elastic_daemon.settings.sources import SettingsSources  # slow to import

    loaded = SettingsSources({}).load_partial("runtime_dir")
    return loaded.settings.runtime_dir.expanduser() if "runtime_dir" in loaded.explicit else None


def error_message(body: Any, status: int) -> str:
    """Return the message of an error response."""
    error = body.get("error") if isinstance(body, dict) else None
    return str(error.get("message", error) if isinstance(error, dict) else error or f"HTTP status {status}")


@dataclass(frozen=True)
class DaemonEndpoint:
    """A daemon's address: `url`, or else the socket in `runtime_dir`.

    Without `tls`, the default CAs and no client certificate are used. `also_tried` is only for error messages.
    """

    runtime_dir: Path
    url: str | None = None
    tls: ssl.SSLContext | None = None
    also_tried: Path | None = None

    @classmethod
    def from_arguments(cls, args: argparse.Namespace) -> DaemonEndpoint:
        """Return the endpoint that a command's arguments select. Raises ConfigError for an unusable TLS file."""
        tls = make_client_ssl_context(os.environ, args.cacert, args.cert, args.cert_key)
        command = getattr(args, "command", None)
        # A drill never falls back to the system service, whose ranks it would kill. It starts its own daemon instead.
        named = args.runtime_dir or (None if args.url else _find_configured_runtime_dir())
        if named or args.url or command == "drill":
            return cls(named or default_runtime_dir(), args.url, tls)
        runtime_dir, also_tried = find_runtime_dir(mutating=command not in ("status", "events", "bundle"))
        return cls(runtime_dir, None, tls, also_tried)

    @property
    def address(self) -> str:
        return self.url or http_socket_path(self.runtime_dir)

    @property
    def is_stopped(self) -> bool:
        """Whether this is a local daemon that no longer listens, so that its files on disk are the latest word."""
        return self.url is None and not _is_listening(self.runtime_dir)

    @property
    def base_url(self) -> str:
        return (self.url or "http://daemon").rstrip("/")

    def client(self, timeout: httpx.Timeout | float = REQUEST_TIMEOUT_S) -> httpx.Client:
        transport = None if self.url else httpx.HTTPTransport(uds=self.address, verify=False)
        return httpx.Client(transport=transport, timeout=timeout, **self._client_options())

    def async_client(self) -> httpx.AsyncClient:
        transport = None if self.url else httpx.AsyncHTTPTransport(uds=self.address, verify=False)
        return httpx.AsyncClient(transport=transport, timeout=REQUEST_TIMEOUT_S, **self._client_options())

    def _client_options(self) -> dict[str, Any]:
        return {"verify": httpx_verify(self.base_url, self.tls), "trust_env": False, "headers": api_key_header()}

    def unreachable_error(self, error: object, *, mutating: bool = False) -> DaemonUnreachable:
        """Return the error for a failed request, with a hint. A `mutating` request may still have taken effect."""
        reason = str(error).rstrip(".") or type(error).__name__
        hint = "start one with `elastic-daemon serve`"
        if self.url is None and self.runtime_dir == SERVICE_RUNTIME_DIR:
            is_hidden = self.runtime_dir.is_dir() and not os.access(self.runtime_dir, os.X_OK)
            hint = "retry as root" if is_hidden else "see `systemctl status elastic-daemon.service`"
        if "CERTIFICATE_VERIFY_FAILED" in reason:
            hint = "pass its CA with --cacert, and use a host name from its certificate in --url"
        elif self.base_url.startswith("https:") and _is_closed_by_server(error):
            hint = "it may require a client certificate (--ssl-cert-reqs): pass one with --cert and --cert-key"
        elif mutating and (_is_closed_by_server(error) or isinstance(error, httpx.ReadTimeout)):
            hint = "the request may have been accepted: check `elastic-daemon status` before you retry"
        elif isinstance(error, httpx.ReadTimeout):
            hint = "it accepts connections, so it is frozen or overloaded: look at its processes and its log"
        addresses = self.address
        if self.also_tried is not None:
            addresses += f" or {http_socket_path(self.also_tried)}"
            if self.also_tried.is_dir() and not os.access(self.also_tried, os.X_OK):
                hint += f", or retry as root: you have no access to {self.also_tried}"
        return DaemonUnreachable(f"no daemon answers at {addresses}: {reason}; {hint}")

    def refused_error(self, path: str, response: httpx.Response) -> DaemonRefused:
        """Return the error for an error response whose body has been read."""
        try:
            body = response.json()
        except ValueError:
            body = None
        hint = "; set ELASTIC_API_KEY to one of the daemon's keys" if response.status_code == 401 else ""
        return DaemonRefused(f"{path}: {error_message(body, response.status_code).rstrip('.')}{hint}")

    def request(
        self, method: str, path: str, timeout_s: float = REQUEST_TIMEOUT_S, **kwargs: Any
    ) -> tuple[httpx.Response, Any]:
        """Send a request and return the response with its parsed JSON body. Raises DaemonUnreachable."""
        try:
            with self.client(timeout_s) as client:
                response = client.request(method, self.base_url + path, **kwargs)
                return response, response.json()
        except (httpx.TransportError, httpx.InvalidURL) as error:
            raise self.unreachable_error(error, mutating=method == "POST") from error
        except ValueError as error:
            raise self.unreachable_error(f"the response to {path} is not JSON") from error

    def get(self, path: str, **params: Any) -> Any:
        """Return the body of a control route. Raises DaemonUnreachable, or DaemonRefused without a valid key."""
        response, body = self.request("GET", path, params=params)
        if response.status_code in (401, 403):
            raise self.refused_error(path, response)
        return body

    def health(self) -> dict[str, Any]:
        return self.validate_health(self.get("/health"))

    def events(self, since: int = 0) -> list[dict[str, Any]]:
        """Return the events after id `since`, oldest first."""
        body = self.get("/events", since=since)
        if not isinstance(body, list):
            raise self.unreachable_error("the response to /events is not from elastic-daemon")
        return body

    def validate_health(self, body: Any) -> dict[str, Any]:
        """Return `body` if it is a `/health` response, or else raise DaemonUnreachable."""
        if not isinstance(body, dict) or "status" not in body:
            error = body.get("error") if isinstance(body, dict) else None
            raise self.unreachable_error(error or "the response to /health is not from elastic-daemon")
        return body
