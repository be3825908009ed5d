"""Mutual TLS between nodes, from one PEM file with a key, its certificate, and the trusted certificates."""

import ssl
from pathlib import Path

from elastic_daemon.errors import ConfigError

CONNECT_TIMEOUT_S = 3.0  # for three round trips; a slower node would also respond to fences too late

KEYGEN_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=elastic-daemon "
    "-keyout hosts.pem -out hosts.crt && cat hosts.crt >> hosts.pem"
)


def load_server_context(path: Path) -> ssl.SSLContext:
    return _load_context(path, ssl.PROTOCOL_TLS_SERVER)


def load_client_context(path: Path) -> ssl.SSLContext:
    return _load_context(path, ssl.PROTOCOL_TLS_CLIENT)


def _load_context(path: Path, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    """Trust any peer whose certificate is in the file or signed by one in it, under any name. Raises ConfigError."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        info = path.stat()
        # A file that root owns may be readable by the group of a service or pod.
        if info.st_mode & (0o027 if info.st_uid == 0 else 0o077):
            raise ConfigError(f"--hosts-key {path} is accessible to other users. Run: chmod 600 {path}")
        context.load_cert_chain(path)
        context.load_verify_locations(path)
    except FileNotFoundError as error:
        raise ConfigError(
            f"--hosts-key {path} does not exist. Create it as follows, and copy it to each node: {KEYGEN_COMMAND}"
        ) from error
    except ssl.SSLError as error:
        raise ConfigError(f"--hosts-key {path} has no private key with its certificate: {error.reason}") from error
    except OSError as error:
        raise ConfigError(f"--hosts-key {path}: {error.strerror}") from error
    return context
