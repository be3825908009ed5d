"""Tests the commands against a daemon that requires client certificates (mutual TLS)."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
import uvicorn

from elastic_daemon.api.auth import AuthRules
from elastic_daemon.api.ssl_refresh import reload_certificate
from elastic_daemon.cli.client import DaemonEndpoint, make_client_ssl_context
from elastic_daemon.cli.commands.events import follow_events
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.tls import TlsConfig
from tests.support.certificates import SignedCertificate, write_ca_signed, write_self_signed
from tests.unit.api.fake_control_plane import FakeControlPlane
from tests.unit.cli.command_line import COMMANDS, Server, run, serving
from tests.unit.cli.completion_server import GOOD, fake_server

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("clean_environment")]


def make_certificate(directory: Path, name: str) -> SignedCertificate:
    directory.mkdir()
    return write_ca_signed(directory, name)


@pytest.fixture
def daemon(tmp_path: Path) -> SignedCertificate:
    return make_certificate(tmp_path / "daemon", "localhost")


@pytest.fixture
def operator(tmp_path: Path) -> SignedCertificate:
    return make_certificate(tmp_path / "operator", "an operator")


@pytest.fixture
def server(daemon: SignedCertificate, operator: SignedCertificate) -> Iterator[Server]:
    rules = AuthRules((), loopback=True)
    with serving(FakeControlPlane(), rules, daemon, clients=operator.authority) as server:
        yield server


@pytest.fixture
def connection(server: Server, daemon: SignedCertificate) -> tuple[str, ...]:
    return "--url", server.url, "--cacert", str(daemon.authority)


def test_all_commands_send_the_client_certificate(connection: tuple[str, ...], operator: SignedCertificate) -> None:
    for command in COMMANDS:
        credentials = "--cert", str(operator.cert), "--cert-key", str(operator.key)
        assert run(*command.split(), *connection, *credentials) == 0, command


def test_client_certificate_from_environment(
    connection: tuple[str, ...], operator: SignedCertificate, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("ELASTIC_CERT", str(operator.cert))
    monkeypatch.setenv("ELASTIC_CERT_KEY", str(operator.key))
    assert run("status", *connection) == 0
    monkeypatch.setenv("ELASTIC_CERT", "/nowhere")
    assert run("status", *connection, "--cert", str(operator.cert)) == 0, "the flag wins"
    monkeypatch.delenv("ELASTIC_CERT_KEY")
    (both := tmp_path / "both.pem").write_bytes(operator.cert.read_bytes() + operator.key.read_bytes())
    assert run("status", *connection, "--cert", str(both)) == 0, "certificate and key in one file"
    loaded = SettingsSources({}, {"ELASTIC_CERT": "/nowhere", "ELASTIC_CERT_KEY": "/nowhere"}).load()
    assert loaded.settings.tls is None, "these variables do not configure the server"


@pytest.mark.parametrize("command", ["status", "events", "scale 3", "automation", "drill --streams 1"])
def test_missing_client_certificate_gets_a_hint(
    command: str, connection: tuple[str, ...], daemon: SignedCertificate, capsys: pytest.CaptureFixture[str]
) -> None:
    untrusted = "--cert", str(daemon.cert), "--cert-key", str(daemon.key)
    for credentials in ((), untrusted):
        assert run(*command.split(), *connection, *credentials) == 3
        (*_, message) = capsys.readouterr().err.splitlines()
        assert message.startswith("elastic-daemon: no daemon answers at https://")
        assert "--ssl-cert-reqs" in message and "--cert-key" in message


def test_refused_connection_gets_no_certificate_hint(
    daemon: SignedCertificate, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("status", "--url", "https://localhost:1", "--cacert", str(daemon.authority)) == 3
    assert "--cert" not in capsys.readouterr().err


def test_follow_events_with_client_certificate(
    server: Server, daemon: SignedCertificate, operator: SignedCertificate, tmp_path: Path
) -> None:
    tls = make_client_ssl_context({}, daemon.authority, operator.cert, operator.key)
    events = follow_events(DaemonEndpoint(tmp_path, server.url, tls))
    server.record("one")
    assert any(event["event"] == "one" for event in events)


async def test_drill_streams_with_client_certificate(daemon: SignedCertificate, operator: SignedCertificate) -> None:
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(operator.authority))
    server.load_cert_chain(daemon.cert, daemon.key)
    server.verify_mode = ssl.CERT_REQUIRED
    async with fake_server("200 OK", GOOD, server) as port:
        for credentials, served in (((operator.cert, operator.key), True), ((), False)):
            tls = make_client_ssl_context({}, daemon.authority, *credentials)
            (result,) = await run_streams(f"https://localhost:{port}", ["p"], 2, tls=tls)
            assert (result.error is None) is served, result.error


@pytest.mark.parametrize("command", ["status", "events", "scale 3", "automation", "drill"])
def test_unusable_certificate_files_are_reported(
    command: str,
    operator: SignedCertificate,
    daemon: SignedCertificate,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    (garbage := tmp_path / "nonsense.pem").write_text("nonsense")
    (broken := tmp_path / "broken.pem").write_text(operator.cert.read_text()[:100] + operator.key.read_text())
    nowhere = tmp_path / "nowhere.pem"
    encrypted_cert, encrypted_key = write_self_signed(tmp_path, passphrase=b"secret")
    cert, key = operator.cert, operator.key
    for credentials, message in (
        ((cert, nowhere), f"--cert-key {nowhere}: No such file"),
        ((nowhere, key), f"--cert {nowhere}: No such file"),
        ((tmp_path, key), f"--cert {tmp_path}: Is a directory"),
        ((cert, None), f"--cert {cert}: contains no private key; pass it with --cert-key"),
        ((key, cert), f"--cert {key}: contains no certificate"),
        ((garbage, key), f"--cert {garbage}: contains no certificate"),
        ((cert, garbage), f"--cert-key {garbage}: contains no private key\n"),
        ((cert, daemon.key), f"--cert-key {daemon.key}: the key does not match the certificate in {cert}"),
        ((broken, None), f"--cert {broken}: "),
        ((encrypted_cert, encrypted_key), f"--cert-key {encrypted_key}: keys with a passphrase"),
        ((None, key), f"--cert-key {key}: a private key requires its certificate"),
    ):
        flags = [word for flag, file in zip(("--cert", "--cert-key"), credentials, strict=True) if file is not None
                 for word in (flag, str(file))]  # fmt: skip
        assert run(*command.split(), "--url", "https://localhost:1", *flags) == 2, message
        error = capsys.readouterr().err
        assert error.startswith(f"elastic-daemon: {message}") and error.count("\n") == 1, error


def test_error_names_the_environment_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ELASTIC_CERT_KEY", "/nowhere")
    assert run("status", "--url", "https://localhost:1") == 2
    assert capsys.readouterr().err.startswith("elastic-daemon: ELASTIC_CERT_KEY /nowhere: ")


def test_server_reloads_client_cas(daemon: SignedCertificate, operator: SignedCertificate, tmp_path: Path) -> None:
    authorities = tmp_path / "authorities.pem"
    authorities.write_bytes(operator.authority.read_bytes())
    tls = TlsConfig(str(daemon.cert), str(daemon.key), str(authorities), ssl.CERT_REQUIRED)
    tls.load_into(context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    assert len(context.get_ca_certs()) == 1
    authorities.write_bytes(operator.authority.read_bytes() + daemon.authority.read_bytes())
    tls.load_into(context)
    assert len(context.get_ca_certs()) == 2


def test_certificate_reload_waits_for_server_start(daemon: SignedCertificate, tmp_path: Path) -> None:
    """A reload may arrive before uvicorn has started, which then reads the current files itself."""
    file = tmp_path / "own.pem"
    tls = TlsConfig(str(file), str(daemon.key))
    config = uvicorn.Config(lambda: None, **tls.uvicorn_options)
    reload_certificate(tls, config)
    file.write_bytes(daemon.cert.read_bytes())
    config.load()
    reload_certificate(tls, config)
    file.write_text("no certificate")
    with pytest.raises(ConfigError):
        reload_certificate(tls, config)
