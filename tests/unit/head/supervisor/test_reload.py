"""Reloading: which settings take effect at once, which need a restart, and how key files are read."""

import contextlib
import os
from pathlib import Path

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.reload import Reloader, diff_settings
from elastic_daemon.head.supervisor.start_policy import update_policy
from elastic_daemon.settings.reference import reloadable_settings
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.telemetry.events import EventLog
from tests.support.messages import numbers_in
from tests.unit.api.fake_control_plane import POLICY, FakeControlPlane

NON_DEFAULTS = {
    "port": 9000,
    "hold_timeout": 7.0,
    "restore": "off",
    "respread": "off",
    "start_timeout": 11.0,
    "log_level": "debug",
    "api_key": ("one",),
    "admin_key": "two",
    "max_ranks": 9,
    "vllm": {"max_model_len": 64},
}


@pytest.mark.long
@given(st.sets(st.sampled_from(sorted(NON_DEFAULTS))), st.sets(st.sampled_from(sorted(NON_DEFAULTS))))
def test_every_change_is_applied_or_needs_a_restart(before: set[str], after: set[str]) -> None:
    running, loaded = (Settings(**{name: NON_DEFAULTS[name] for name in names}) for names in (before, after))  # type: ignore[arg-type]
    diff = diff_settings(running, loaded)
    differing = before ^ after
    assert set(diff.applied) == differing & reloadable_settings()
    assert {name.partition(".")[0] for name in diff.needs_restart} == differing - reloadable_settings()
    for name in Settings.model_fields:
        assert getattr(diff.settings, name) == getattr(loaded if name in reloadable_settings() else running, name)
    assert diff_settings(diff.settings, loaded).applied == (), "the same file again changes nothing"


class Daemon:
    """Reloads from a file, and records the names passed to each `apply` call."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.events = EventLog()
        self.settings = (sources := SettingsSources({"config": path}, {})).load().settings
        self.applied: list[tuple[str, ...]] = []
        self.reloader = Reloader(sources, self.settings, self._apply, self.events)

    def _apply(self, settings: Settings, names: tuple[str, ...]) -> None:
        self.settings = settings
        self.applied.append(names)

    def reload(self, text: str) -> dict[str, object]:
        self.path.write_text(text)
        with contextlib.suppress(ConfigError):
            self.reloader.reload()
        return self.events.since(0)[-1]


async def test_reload_applies_and_reports_changes(tmp_path: Path) -> None:
    (path := tmp_path / "c.toml").write_text("hold_timeout = 5\nport = 1\n")
    daemon = Daemon(path)
    event = daemon.reload("hold_timeout = 6\nport = 2\n[vllm]\nmax-model-len = 3\n")
    assert event["event"] == "reloaded"
    assert event["applied"] == ["hold_timeout"] and event["values"] == {"hold_timeout": "6.0"}
    assert event["needs_restart"] == ["port", "vllm.max_model_len"]
    assert (daemon.settings.hold_timeout, daemon.settings.port) == (6.0, 1)
    assert daemon.applied == [("hold_timeout",)]
    assert daemon.reload("hold_timeout = 6\nport = 2\n")["needs_restart"] == ["port"], "reported until the restart"


async def test_invalid_file_changes_nothing(tmp_path: Path) -> None:
    (path := tmp_path / "c.toml").write_text("hold_timeout = 5\n")
    daemon = Daemon(path)
    for text, reason in (
        ("hold_timeout = 6\nx = 1", ":2: x: "),
        ("hold_timeout = -6", ":1: "),
        ("= =", "line 1"),
    ):
        event = daemon.reload(text)
        assert event["event"] == "reload_failed" and reason in str(event["reason"])
    path.unlink()
    with pytest.raises(ConfigError):
        daemon.reloader.reload()
    assert "No such file" in str(daemon.events.since(0)[-1]["reason"])
    assert daemon.applied == [] and daemon.settings.hold_timeout == 5


async def test_invalid_flags_are_not_echoed(tmp_path: Path) -> None:
    (path := tmp_path / "c.toml").write_text("hold_timeout = 5\n")
    daemon = Daemon(path)
    for setting in ("engine_flags", "watchdog_flags"):
        for value in ("""'--hf-token s3cret "'""", "['--hf-token', 's3cret', 3]", "{ hf-token = 's3cret' }"):
            event = daemon.reload(f"{setting} = {value}")
            assert event["event"] == "reload_failed" and "s3cret" not in str(event)
            assert str(event["reason"]).startswith(f"{path}:1: {setting}: ")


async def test_key_files_are_reloaded_and_not_logged(tmp_path: Path) -> None:
    keys, admin = tmp_path / "keys", tmp_path / "admin"
    keys.write_text("# team keys\none\n\n  two\n")
    admin.write_text("boss\n")
    text = f"api-key = ['zero']\napi-key-file = '{keys}'\nadmin-key-file = '{admin}'\n"
    (path := tmp_path / "c.toml").write_text(text)
    daemon = Daemon(path)
    assert make_auth_rules(daemon.settings).keys == ("zero", "one", "two")
    assert make_auth_rules(daemon.settings).admin_key == "boss"
    keys.write_text("three\n")
    admin.write_text("chief\n")
    event = daemon.reload(text)
    assert event["applied"] == ["api_key", "admin_key"]
    assert not any(key in str(event) for key in ("three", "chief", "boss", "zero"))
    assert make_auth_rules(daemon.settings).keys == ("zero", "three")
    assert make_auth_rules(daemon.settings).admin_key == "chief"
    keys.write_text("\n")
    assert str(daemon.reload(text)["reason"]).startswith(f"{path}:2: api-key-file: {keys} ")
    assert make_auth_rules(daemon.settings).keys == ("zero", "three"), "an empty file must not open the daemon"


async def test_decorated_key_file_keeps_the_old_keys(tmp_path: Path) -> None:
    (keys := tmp_path / "keys").write_text("sk-old\n")
    (path := tmp_path / "c.toml").write_text(text := f"api-key-file = '{keys}'\n")
    daemon = Daemon(path)
    keys.write_text("sk-new\nELASTIC_API_KEY=sk-other\n")
    event = daemon.reload(text)
    assert event["event"] == "reload_failed" and f"{keys}:2: " in str(event["reason"]) and "sk-" not in str(event)
    assert make_auth_rules(daemon.settings).keys == ("sk-old",)
    keys.write_text("sk-a,sk-b\n")
    with structlog.testing.capture_logs() as logs:
        assert daemon.reload(text)["event"] == "reloaded"
    (warning,) = (entry for entry in logs if entry["event"] == "setting_ambiguous")
    assert warning["reason"].startswith(f"{keys}:1: ") and "sk-" not in warning["reason"]


def test_bad_key_files(tmp_path: Path) -> None:
    (two := tmp_path / "two").write_text("a\nb\n")
    with pytest.raises(ConfigError, match=r"^--admin-key-file: .*\bone\b"):
        SettingsSources({"admin_key_file": two}, {}).load()
    (tmp_path / "one").write_text("a")
    with pytest.raises(ConfigError, match=r"(?i)admin.key"):
        SettingsSources({"admin_key_file": tmp_path / "one"}, {"ELASTIC_ADMIN_KEY": "b"}).load()
    with pytest.raises(ConfigError, match=r"^--api-key-file: .*nowhere.*No such file"):
        SettingsSources({"api_key_file": tmp_path / "nowhere"}, {}).load()
    (tmp_path / "bad").write_text("sécret key\n")
    with pytest.raises(ConfigError, match=r"bad:1: .*printable") as error:
        SettingsSources({"api_key_file": tmp_path / "bad"}, {}).load()
    assert "cret" not in str(error.value)


def test_exposed_keys_cause_a_warning(tmp_path: Path) -> None:
    (keys := tmp_path / "keys").write_text("one")
    keys.chmod(0o600)
    assert SettingsSources({"api_key_file": keys}, {}).load().exposed_key_warnings == ()
    keys.chmod(0o644)
    (warning,) = SettingsSources({"api_key_file": keys}, {}).load().exposed_key_warnings
    assert str(keys) in warning and "chmod 600" in warning
    keys.chmod(0o640)
    assert SettingsSources({"api_key_file": keys}, {}).load().exposed_key_warnings, "the owner needs no group access"
    (warning,) = SettingsSources({"api_key": ["secret"]}, {}).load().exposed_key_warnings
    assert "--api-key" in warning and "secret" not in warning


def test_group_readable_keys_of_another_owner_cause_no_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The installed key files are 0640 root:elastic-daemon, so that the service cannot change them."""
    (keys := tmp_path / "keys").write_text("one")
    monkeypatch.setattr(os, "geteuid", lambda: keys.stat().st_uid + 1)
    keys.chmod(0o640)
    assert SettingsSources({"api_key_file": keys}, {}).load().exposed_key_warnings == ()
    keys.chmod(0o644)
    (warning,) = SettingsSources({"api_key_file": keys}, {}).load().exposed_key_warnings
    assert "chmod" in warning and 640 in numbers_in(warning)


async def test_restore_can_be_enabled_by_a_reload() -> None:
    plane = FakeControlPlane(update_policy(POLICY, Settings(restore="off")))  # type: ignore[arg-type]
    plane.lose(2)
    plane.tick(60)
    assert plane.active == [0, 1, 3]
    assert plane.controller is not None
    policy = update_policy(POLICY, Settings(restore="auto"))  # type: ignore[arg-type]
    plane.execute(plane.controller.set_policy(policy, plane.now))
    plane.tick(60)
    assert plane.active == [0, 1, 2, 3]
