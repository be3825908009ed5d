"""`--integrity-checks`: its sources, its default on each device, and its way to the ranks and the controller."""

from pathlib import Path

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.reload import diff_settings
from elastic_daemon.head.supervisor.start_policy import make_configure_request, make_startup_config
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.wire.zygote_messages import ModelInfo


@pytest.mark.parametrize(
    ("device", "value", "enabled"),
    [("cpu", None, True), ("cuda", None, True), ("cpu", "off", False), ("cuda", "ON", True)],
)
def test_the_ranks_and_the_controller_get_the_same_value(device: str, value: str | None, enabled: bool) -> None:
    settings = Settings.model_validate({"device": device, "integrity_checks": value})
    assert make_configure_request(settings).integrity_checks is enabled
    assert make_startup_config(ModelInfo("m", 8, 4), settings, 4).policy.integrity_checks is enabled


@pytest.mark.parametrize("value", ["on", "off"])
def test_variables_and_files_set_it(tmp_path: Path, value: str) -> None:
    (toml := tmp_path / "c.toml").write_text(f'integrity_checks = "{value}"\n')
    (yaml := tmp_path / "c.yaml").write_text(f"integrity-checks: {value}\n")
    variable = SettingsSources({}, {"ELASTIC_INTEGRITY_CHECKS": value})
    for sources in (variable, SettingsSources({"config": toml}, {}), SettingsSources({"config": yaml}, {})):
        assert sources.load().settings.integrity_checks_enabled is (value == "on")


def test_other_values_are_rejected() -> None:
    with pytest.raises(ConfigError, match="--integrity-checks"):
        SettingsSources({"integrity_checks": "auto"}, {}).load()


def test_a_change_needs_a_restart() -> None:
    diff = diff_settings(Settings(device="cpu"), Settings(device="cpu", integrity_checks="off"))
    assert diff.needs_restart == ("integrity_checks",) and diff.settings.integrity_checks_enabled
