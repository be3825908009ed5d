"""The log check that every test daemon and benchmark must pass."""

import json

import pytest

from bench.lib.log_errors import INTEGRITY_ALARMS, find_logged_errors


@pytest.mark.parametrize("alarm", INTEGRITY_ALARMS)
def test_integrity_alarm_is_an_error_unless_it_is_expected(alarm: str) -> None:
    log = "\n".join(json.dumps({"rank": 1, "event": name}) for name in ("fenced", alarm))
    assert len(find_logged_errors(log)) == 1
    assert len(find_logged_errors(log, set(INTEGRITY_ALARMS) - {alarm})) == 1
    assert not find_logged_errors(log, [alarm])
