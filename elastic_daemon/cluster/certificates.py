"""Creates the keys with which nodes authenticate, where the operator does not have to distribute one.

No secret passes through Ray, which may store or log it: a node generates its own key and a certificate request, and the
head node signs the request with the hosts key.
"""

import contextlib
import datetime
import os
import tempfile
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

from elastic_daemon.errors import ConfigError
from elastic_daemon.wire.tls import KEYGEN_COMMAND, load_server_context

PEM = serialization.Encoding.PEM
HOSTS_KEY_LIFETIME = datetime.timedelta(days=3650)


def ensure_hosts_key(path: Path) -> None:
    """Create a key that only this user can read, unless it exists. Servers that start together get the same one."""
    if path.exists():
        return
    key, secret = _generate_key()
    name = _common_name("elastic-daemon")
    certificate = (
        _start_certificate(name, name, key.public_key(), is_ca=True)
        .not_valid_after(datetime.datetime.now(datetime.UTC) + HOSTS_KEY_LIFETIME)
        .sign(key, hashes.SHA256())
    )
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=path.parent) as file, contextlib.suppress(FileExistsError):
            file.write(secret + certificate.public_bytes(PEM))
            file.flush()
            os.fsync(file.fileno())
            os.link(file.name, path)
    except OSError as error:
        raise ConfigError(f"cannot create {path}: {error.strerror}; pass a key with --hosts-key") from error


def create_key_and_csr(path: Path) -> bytes:
    """Write a new private key to `path`, readable only by its owner, and return its certificate request."""
    key, secret = _generate_key()
    path.unlink(missing_ok=True)
    path.touch(0o600)
    path.write_bytes(secret)
    request = x509.CertificateSigningRequestBuilder().subject_name(_common_name("elastic-agent"))
    return request.sign(key, hashes.SHA256()).public_bytes(PEM)


def _generate_key() -> tuple[ec.EllipticCurvePrivateKey, bytes]:
    key = ec.generate_private_key(ec.SECP256R1())
    return key, key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _start_certificate(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, *, is_ca: bool
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1))  # clock skew
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
    )


class CertificateAuthority:
    """Signs agents' certificates with the head node's `--hosts-key`."""

    def __init__(self, path: Path) -> None:
        """Raise ConfigError if the key at `path` cannot sign certificates."""
        load_server_context(path)  # reports an unreadable or malformed file
        content = path.read_bytes()
        try:
            self._key = serialization.load_pem_private_key(content, None)
            self._certificates = x509.load_pem_x509_certificates(content)
            is_ca = self._certificates[0].extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        except (ValueError, TypeError, x509.ExtensionNotFound):
            is_ca = False
        if not is_ca:
            raise ConfigError(
                f"--hosts-key {path}: --agents ray requires its first certificate to be a CA. Create one with: "
                f"{KEYGEN_COMMAND}"
            )

    def sign(self, csr: bytes) -> bytes:
        """Return the agent's certificate, followed by the head node's, with which the agent verifies the head node."""
        request, issuer = x509.load_pem_x509_csr(csr), self._certificates[0]
        certificate = (
            _start_certificate(request.subject, issuer.subject, request.public_key(), is_ca=False)
            .not_valid_after(issuer.not_valid_after_utc)
            .sign(self._key, hashes.SHA256())  # type: ignore[arg-type]  # the operator chooses the key type
        )
        return b"".join(cert.public_bytes(PEM) for cert in (certificate, *self._certificates))
