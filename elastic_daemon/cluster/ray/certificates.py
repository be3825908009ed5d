"""Issues certificates to agents on Ray nodes without sending a secret through Ray, which may store or log it.

The node generates its own key and a certificate request, and the head node signs the request with the hosts key.
"""

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from elastic_daemon.errors import ConfigError
from elastic_daemon.wire.tls import KEYGEN_COMMAND, load_server_context

PEM = serialization.Encoding.PEM


def create_key_and_csr(path: Path) -> bytes:
    """Write a new private key to `path`, readable only by its owner, and return its certificate request."""
    key = ec.generate_private_key(ec.SECP256R1())
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.unlink(missing_ok=True)
    path.touch(0o600)
    path.write_bytes(secret)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "elastic-agent")])
    return x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256()).public_bytes(PEM)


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
            x509.CertificateBuilder()
            .subject_name(request.subject)
            .issuer_name(issuer.subject)
            .public_key(request.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1))  # clock skew
            .not_valid_after(issuer.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .sign(self._key, hashes.SHA256())  # type: ignore[arg-type]  # the operator chooses the key type
        )
        return b"".join(cert.public_bytes(PEM) for cert in (certificate, *self._certificates))
