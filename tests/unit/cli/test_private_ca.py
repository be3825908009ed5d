"""Tests the commands against a daemon whose certificate is signed by a private CA."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.api.auth import AuthRules
from elastic_daemon.cli.client import DaemonEndpoint, make_client_ssl_context
from elastic_daemon.cli.commands.events import follow_events
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.sources import SettingsSources
from tests.support.certificates import SignedCertificate, write_ca_signed
from tests.unit.api.fake_control_plane import FakeControlPlane
from tests.unit.cli.command_line import COMMANDS, Server, run, serving

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("clean_environment")]


@pytest.fixture
def certificate(tmp_path: Path) -> SignedCertificate:
    return write_ca_signed(tmp_path)


@pytest.fixture
def server(certificate: SignedCertificate) -> Iterator[Server]:
    with serving(FakeControlPlane(), AuthRules((), loopback=True), certificate) as server:
        yield server


def test_all_commands_trust_the_given_ca(
    server: Server, certificate: SignedCertificate, monkeypatch: pytest.MonkeyPatch
) -> None:
    for command in COMMANDS:
        assert run(*command.split(), "--url", server.url, "--cacert", str(certificate.authority)) == 0, command
    monkeypatch.setenv("ELASTIC_CACERT", str(certificate.authority))
    assert run("status", "--url", server.url) == 0
    monkeypatch.setenv("ELASTIC_CACERT", "/nowhere")
    assert run("status", "--url", server.url, "--cacert", str(certificate.authority)) == 0, "the flag wins"


def test_follow_events_with_private_ca(server: Server, certificate: SignedCertificate, tmp_path: Path) -> None:
    events = follow_events(DaemonEndpoint(tmp_path, server.url, make_client_ssl_context({}, certificate.authority)))
    server.record("one")
    assert any(event["event"] == "one" for event in events)


@pytest.mark.parametrize("command", ["status", "events", "scale 3", "automation"])
def test_unverified_certificate_is_rejected(
    command: str, server: Server, certificate: SignedCertificate, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*command.split(), "--url", server.url) == 3, "unknown CA"
    message = capsys.readouterr().err
    assert "certificate verify failed" in message and "--cacert" in message and message.count("\n") == 1
    ip_url = server.url.replace("localhost", "127.0.0.1")
    assert run(*command.split(), "--url", ip_url, "--cacert", str(certificate.authority)) == 3, "host name mismatch"
    assert "'127.0.0.1'" in (message := capsys.readouterr().err) and "--url" in message


@pytest.mark.parametrize("command", [*COMMANDS, "drill"])
def test_unusable_ca_file_is_reported(
    command: str,
    certificate: SignedCertificate,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    (garbage := tmp_path / "nonsense.pem").write_text("nonsense")
    args = [*command.split(), "--url", "https://localhost:1"]
    for file, reason in (
        (tmp_path / "nowhere.pem", "No such file"),
        (garbage, "no certificate"),
        (certificate.key, "no certificate"),
        (tmp_path, ""),
    ):
        assert run(*args, "--cacert", str(file)) == 2
        assert (message := capsys.readouterr().err).startswith(f"elastic-daemon: --cacert {file}: ")
        assert reason in message and message.count("\n") == 1
        monkeypatch.setenv("ELASTIC_CACERT", str(file))
        assert run(*args) == 2
        assert capsys.readouterr().err.startswith(f"elastic-daemon: ELASTIC_CACERT {file}: ")
        monkeypatch.delenv("ELASTIC_CACERT")


async def test_drill_verifies_the_reported_url(
    server: Server, certificate: SignedCertificate, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A daemon found through its runtime directory reports an address that its certificate may not cover."""

    async def find_url(url: str, authority: Path | None) -> str:
        daemon = DaemonHandle(DaemonEndpoint(tmp_path, tls=make_client_ssl_context({}, authority)), "")

        async def get(_: str) -> dict[str, Any]:
            return {"status": "ok", "url": url}

        monkeypatch.setattr(daemon, "get", get)
        try:
            return await daemon.find_url()
        finally:
            await daemon.close()

    assert await find_url(server.url, certificate.authority) == server.url
    with pytest.raises(ConfigError, match=r"https://localhost:.*--cacert"):
        await find_url(server.url, None)
    with pytest.raises(ConfigError, match=r"'127\.0\.0\.1'.*--url"):
        await find_url(server.url.replace("localhost", "127.0.0.1"), certificate.authority)


def test_cacert_variable_is_not_a_daemon_setting() -> None:
    assert SettingsSources({}, {"ELASTIC_CACERT": "/etc/ca.pem"}).load().settings.ssl_ca_certs is None
