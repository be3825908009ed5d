"""How an agent on a node of Ray gets a key that counts at the first host, while no secret goes through Ray.

The node makes a key and asks for its certificate. The first host signs that with the key of the hosts. What both tell
each other is no secret, and Ray may store or log it.
"""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from elastic_daemon.errors import ConfigError
from elastic_daemon.multinode.tls import KEYGEN_COMMAND, load_server_context

PEM = serialization.Encoding.PEM


def create_key_and_csr(path: Path) -> bytes:
    """A new key, for its owner only. Returns the request for a certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    secret = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.unlink(missing_ok=True)
    path.touch(0o600)
    path.write_bytes(secret)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "elastic-agent")])
    return x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256()).public_bytes(PEM)


class CertificateAuthority:
    """The first host's key, as far as it signs those of others."""

    def __init__(self, path: Path) -> None:
        """`path`: of --hosts-key. Raises ConfigError when it cannot sign."""
        load_server_context(path)  # says what is wrong with the file itself
        content = path.read_bytes()
        try:
            self._key = serialization.load_pem_private_key(content, None)
            self._certificates = x509.load_pem_x509_certificates(content)
            signs = self._certificates[0].extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        except (ValueError, TypeError, x509.ExtensionNotFound):
            signs = False
        if not signs:
            raise ConfigError(
                f"--hosts-key {path}: with --agents ray its first certificate has to be one that may sign others, as "
                f"this makes it: {KEYGEN_COMMAND}"
            )

    def sign(self, csr: bytes) -> bytes:
        """Its certificate, and those of the first host, by which the agent knows it."""
        wanted, own = x509.load_pem_x509_csr(csr), self._certificates[0]
        certificate = (
            x509.CertificateBuilder()
            .subject_name(wanted.subject)
            .issuer_name(own.subject)
            .public_key(wanted.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1))  # clocks differ
            .not_valid_after(own.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .sign(self._key, hashes.SHA256())  # type: ignore[arg-type]  # of whatever kind the operator has made
        )
        return b"".join(each.public_bytes(PEM) for each in (certificate, *self._certificates))
