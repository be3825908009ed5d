"""The gateway's settings."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import urlsplit

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import GATEWAY_SHUTDOWN_TIMEOUT_S
from elastic_daemon.settings.tls import TlsConfig


class Target(NamedTuple):
    """One listed URL. Each address of its host is an upstream.

    TLS expects the certificate of `server_name`, or else of the host.
    """

    scheme: str
    host: str
    port: int
    server_name: str | None = None

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}"

    @property
    def authority(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, url: str) -> Target:
        """Raise ConfigError."""
        try:
            parts = urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
                raise ValueError
            parts.hostname.encode("idna")
        except ValueError:
            raise ConfigError(f"{url}: expected the URL of a daemon, such as http://10.0.0.1:8000") from None
        if parts.username is not None or parts.path.strip("/") or parts.query or parts.fragment:
            raise ConfigError(f"{parts.hostname}: give only the scheme, host and port of a daemon")
        return cls(parts.scheme, parts.hostname, parts.port or (443 if parts.scheme == "https" else 80))


@dataclass(frozen=True)
class GatewayConfig:
    """`max_memory_bytes` applies to each worker. `upstream_tls` verifies the daemons of https targets.

    Without `has_own_probes`, probes and `/metrics` go to a daemon like any other route.
    """

    targets: tuple[Target, ...]
    key: str = field(repr=False)
    upstreams_file: str | None = None
    hold_timeout_s: float = 90.0
    silence_timeout_s: float = 5.0
    shutdown_timeout_s: float = GATEWAY_SHUTDOWN_TIMEOUT_S
    max_body_bytes: int = 64 << 20
    max_memory_bytes: int = 1 << 30
    tls: TlsConfig | None = None
    upstream_tls: ssl.SSLContext | None = None
    has_own_probes: bool = True
