"""How hosts of one daemon know each other: one file with a key, its certificate, and whose certificates count."""

from __future__ import annotations

import ssl
from pathlib import Path

from elastic_daemon.errors import ConfigError

KEYGEN_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=elastic-daemon "
    "-keyout hosts.pem -out hosts.crt && cat hosts.crt >> hosts.pem"
)


def load_server_context(path: Path) -> ssl.SSLContext:
    """For whoever is called. Raises ConfigError when the file cannot be used."""
    return _load_context(path, ssl.PROTOCOL_TLS_SERVER)


def load_client_context(path: Path) -> ssl.SSLContext:
    """For whoever calls. Raises ConfigError when the file cannot be used."""
    return _load_context(path, ssl.PROTOCOL_TLS_CLIENT)


def _load_context(path: Path, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    """Who shows a certificate that is in the file, or is signed by one in it, is one of us, whatever its name."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        found = path.stat()
        # Root may let a group read it: that of a service, or of a pod.
        if found.st_mode & (0o027 if found.st_uid == 0 else 0o077):
            raise ConfigError(f"--hosts-key {path}: others can read it: chmod 600 {path}")
        context.load_cert_chain(path)
        context.load_verify_locations(path)
    except FileNotFoundError as error:
        raise ConfigError(
            f"--hosts-key {path}: no such file; make one, and copy it to each host: {KEYGEN_COMMAND}"
        ) from error
    except ssl.SSLError as error:
        raise ConfigError(f"--hosts-key {path}: no private key with its certificate: {error.reason}") from error
    except OSError as error:
        raise ConfigError(f"--hosts-key {path}: {error.strerror}") from error
    return context
