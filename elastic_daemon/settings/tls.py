"""The server's TLS configuration, from vLLM's `--ssl-*` flags. The client side is in `cli/client.py`."""

import ssl
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import to_flag


class TlsError(ConfigError):
    """An invalid TLS setting. A caller that knows the setting's source can combine that with `detail`."""

    def __init__(self, setting: str, value: object, reason: str) -> None:
        self.setting, self.detail = setting, f"{value}: {reason}"
        super().__init__(f"{to_flag(setting)}: {self.detail}")


@dataclass(frozen=True)
class TlsConfig:
    """The `--ssl-*` settings, under uvicorn's names."""

    certfile: str
    keyfile: str | None = None
    ca_certs: str | None = None
    cert_reqs: int = int(ssl.CERT_NONE)
    ciphers: str | None = None

    @property
    def uvicorn_options(self) -> dict[str, Any]:
        return {f"ssl_{name}": value for name, value in asdict(self).items() if value is not None}

    @property
    def files(self) -> tuple[str, ...]:
        return tuple(path for path in (self.certfile, self.keyfile, self.ca_certs) if path is not None)

    def load_into(self, context: ssl.SSLContext) -> None:
        """Load the current files into `context`, for new connections. Raises TlsError.

        A CA that was removed from its file stays trusted, because OpenSSL cannot unload one.
        """
        try:
            context.load_cert_chain(self.certfile, self.keyfile, password=self._reject_passphrase)
        except OSError as error:
            raise self._cert_chain_error(error) from error
        try:
            if self.ca_certs is not None:
                context.load_verify_locations(self.ca_certs)
        except OSError as error:
            raise TlsError("ssl_ca_certs", self.ca_certs, describe_os_error(error)) from error

    def check(self) -> None:
        """Raise TlsError if a server cannot use this configuration."""
        self.make_context()

    def make_context(self) -> ssl.SSLContext:
        """Return a server's context. Raises TlsError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.load_into(context)
        if self.cert_reqs != ssl.CERT_NONE and self.ca_certs is None:
            raise TlsError("ssl_cert_reqs", self.cert_reqs, "verifying client certificates requires --ssl-ca-certs")
        try:
            if self.ciphers is not None:
                context.set_ciphers(self.ciphers)
        except ssl.SSLError as error:
            raise TlsError("ssl_ciphers", self.ciphers, describe_os_error(error)) from error
        context.verify_mode = ssl.VerifyMode(self.cert_reqs)
        return context

    def _cert_chain_error(self, error: OSError) -> TlsError:
        """Find out which file is at fault, which OpenSSL does not report."""
        if self.keyfile is not None:
            if isinstance(error, ssl.SSLError) and error.reason == "KEY_VALUES_MISMATCH":
                return TlsError("ssl_keyfile", self.keyfile, f"does not match the certificate in {self.certfile}")
            if _read_error(self.certfile) is None and (key_error := _read_error(self.keyfile)) is not None:
                return TlsError("ssl_keyfile", self.keyfile, describe_os_error(key_error))
        return TlsError("ssl_certfile", self.certfile, describe_os_error(error))

    def _reject_passphrase(self) -> str:
        # OpenSSL would otherwise prompt on the terminal and block the daemon forever.
        setting, file = ("ssl_keyfile", self.keyfile) if self.keyfile else ("ssl_certfile", self.certfile)
        raise TlsError(setting, file, "keys with a passphrase are not supported")


def _read_error(file: str) -> OSError | None:
    try:
        Path(file).read_bytes()
    except OSError as error:
        return error
    return None


def describe_os_error(error: OSError) -> str:
    return (error.strerror or str(error)).strip()
