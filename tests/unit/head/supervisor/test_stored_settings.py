"""The settings in a snapshot pass between releases that have different settings, or the upgrade is refused."""

from dataclasses import replace

import pytest

from elastic_daemon.head.supervisor.stored_settings import StoredSettings
from elastic_daemon.settings.schema import Settings

RUNNING = Settings(port=9000, admin_key="s3cret")
STORED = StoredSettings.from_settings(RUNNING)


def written_without(name: str) -> StoredSettings:
    values, types = (
        {key: item for key, item in table.items() if key != name} for table in (STORED.values, STORED.types)
    )
    return replace(STORED, values=values, types=types)


def written_with(name: str, value: object, *, explicit: bool = True) -> StoredSettings:
    values, types = STORED.values | {name: value}, {name: "int"} | STORED.types
    return replace(STORED, values=values, types=types, explicit=STORED.explicit | ({name} if explicit else set()))


@pytest.mark.parametrize("name", sorted(Settings.model_fields.keys() - RUNNING.model_fields_set))
def test_added_setting_gets_its_default(name):
    assert written_without(name).find_incompatibility(RUNNING) is None
    assert written_without(name).restore() == RUNNING


def test_added_setting_that_is_already_configured_is_refused():
    assert "max_waiting" in written_without("max_waiting").find_incompatibility(Settings(max_waiting=5))


def test_removed_setting_is_refused_only_if_it_was_given():
    assert written_with("removed", 1, explicit=False).find_incompatibility(RUNNING) is None
    assert "removed" in written_with("removed", 1).find_incompatibility(RUNNING)


def test_changed_type_is_refused():
    """Even a wider type: after a failover, the old code could not read the new values."""
    stored = replace(STORED, types=STORED.types | {"restore": "'auto'"})
    assert "restore" in stored.find_incompatibility(RUNNING)


@pytest.mark.parametrize(("name", "value"), [("max_waiting", 0), ("admin_key", "s3cret key"), ("autoscale_ttft", 1.0)])
def test_value_that_the_release_rejects_is_refused_and_not_shown(name, value):
    reason = written_with(name, value).find_incompatibility(RUNNING)
    assert name in reason and "s3cret" not in reason


def test_failover_to_older_code_accepts_unknown_settings_and_wider_limits():
    assert written_with("added", 2).restore() == RUNNING
    assert written_with("max_waiting", 0).restore().max_waiting == 0
