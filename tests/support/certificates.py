"""TLS certificates for test servers."""

import datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

Key = ec.EllipticCurvePrivateKey


class SignedCertificate(NamedTuple):
    """Paths of a CA certificate, a certificate that it signed, and that certificate's key."""

    authority: Path
    cert: Path
    key: Path


def write_self_signed(directory: Path, name: str = "localhost", passphrase: bytes | None = None) -> tuple[Path, Path]:
    """Write a self-signed certificate. Return its path and that of its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    return _write_cert(directory / "cert.pem", _sign(name, key, name, key)), _write_key(
        directory / "key.pem", key, passphrase
    )


def write_ca_signed(directory: Path, name: str = "localhost") -> SignedCertificate:
    """Write a private CA and a certificate signed by it."""
    root, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    return SignedCertificate(
        _write_cert(directory / "authority.pem", _sign("A private authority", root, "A private authority", root)),
        _write_cert(directory / "issued.pem", _sign(name, key, "A private authority", root)),
        _write_key(directory / "issued-key.pem", key),
    )


def _sign(name: str, key: Key, issuer: str, issuer_key: Key) -> x509.Certificate:
    now = datetime.datetime.now(datetime.UTC)
    is_ca, public = key is issuer_key, key.public_key()
    usage = dict.fromkeys(
        ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement", "encipher_only"), False
    )
    return (
        x509.CertificateBuilder()
        .subject_name(_x509_name(name))
        .issuer_name(_x509_name(issuer))
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name.replace(" ", "-"))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
        # Python rejects certificates without these extensions.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
        .add_extension(
            x509.KeyUsage(digital_signature=True, key_cert_sign=is_ca, crl_sign=is_ca, decipher_only=False, **usage),
            critical=True,
        )
        .sign(issuer_key, hashes.SHA256())
    )


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _write_cert(path: Path, cert: x509.Certificate) -> Path:
    path.write_bytes(cert.public_bytes(serialization.Encoding.PEM))
    return path


def _write_key(path: Path, key: Key, passphrase: bytes | None = None) -> Path:
    encryption = serialization.BestAvailableEncryption(passphrase) if passphrase else serialization.NoEncryption()
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    return path


def make_hosts_key(path: Path) -> Path:
    """Write a file for `--hosts-key`: a key and its certificate, as `openssl req` produces them."""
    directory = path.with_suffix("")
    directory.mkdir()
    cert, key = write_self_signed(directory, "elastic-daemon")
    path.write_bytes(key.read_bytes() + cert.read_bytes())
    path.chmod(0o600)
    return path
