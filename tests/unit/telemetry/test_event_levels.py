"""Events are logged at the levels that docs/events.md lists, which `journalctl -p warning` depends on."""

import logging
import re
from typing import Any

import pytest
import structlog
from structlog.testing import capture_logs

from elastic_daemon.telemetry.events import ERROR_EVENTS, INFO_OVERRIDES, WARNING_EVENTS, EventLog, get_event_level
from elastic_daemon.telemetry.logs import configure_logging
from tests.unit.telemetry.documented_events import documented


def test_docs_list_the_level_of_each_event() -> None:
    levels = documented()
    assert {name: level for name, (level, _) in levels.items()} == {
        name: logging.getLevelName(get_event_level(name, {})).lower() for name in levels
    }
    assert levels.keys() >= WARNING_EVENTS | ERROR_EVENTS
    assert {name for name, (_, exception) in levels.items() if exception} == INFO_OVERRIDES.keys()
    for name, (_, values) in INFO_OVERRIDES.items():
        assert {"null" if value is None else str(value) for value in values} <= set(re.findall(r"\w+", levels[name][1]))


@pytest.mark.parametrize(
    ("name", "fields", "level"),
    [
        ("rank_excluded", {"rank": 2, "incarnation": 3, "reason": "process ended"}, "warning"),
        ("frontend_exited", {"status": "killed by signal 9"}, "error"),
        ("unavailable", {"epoch": 3, "reason": "1 rank cannot hold 16 experts"}, "error"),
        ("recovery_done", {"epoch": 2, "kind": "shrink", "ranks": (2,), "seconds": {}}, "info"),
        ("verdict", {"gpu": "GPU-1", "verdict": "exclude"}, "warning"),
        ("verdict", {"gpu": "GPU-1", "verdict": "ok"}, "info"),
        ("verdict_refused", {"ranks": (2,), "verdict": "ok"}, "warning"),
        ("operation_ended", {"operation": "op-1", "state": "rolled back"}, "warning"),
        ("operation_ended", {"operation": "op-1", "state": "done"}, "info"),
        ("exit", {"code": 4, "reason": "the front end failed to start 6 times"}, "error"),
        ("exit", {"code": 0, "reason": "drained"}, "info"),
        ("unlisted_event", {"code": 4}, "info"),
    ],
)
def test_event_is_logged_at_its_level(name: str, fields: dict[str, Any], level: str) -> None:
    with capture_logs() as logs:
        EventLog().record(name, fields)
    assert logs == [{"event": name, "log_level": level, **fields}]


@pytest.fixture
def restored_logging() -> Any:
    yield
    structlog.reset_defaults()


@pytest.mark.usefixtures("restored_logging")
def test_log_level_filters_events(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", "journal")
    configure_logging("warning")
    events = EventLog()
    for name in ("rank_standby", "rank_excluded", "unavailable"):
        events.record(name, {"rank": 2})
    assert capsys.readouterr().err == "<4>rank_excluded rank=2\n<3>unavailable rank=2\n"
    assert len(events.since(0)) == 3, "the event log keeps all of them"
