"""Rate limiting of driver events."""

import time

from watchdog import service
from watchdog.policy.signals import load_signal_table
from watchdog.service import EVENT_LOG_PERIOD_S, MAX_EVENT_LOG_LINES


def test_flood_is_counted_and_does_not_delay_other_events(tmp_path, monkeypatch):
    lines, evaluations = [], []
    monkeypatch.setattr(service.log, "info", lambda event, **fields: lines.append((event, fields)))
    watchdog = service.WatchdogService(service.WatchdogSettings(tmp_path, tmp_path, load_signal_table()))
    evaluate = watchdog._evaluate
    monkeypatch.setattr(watchdog, "_evaluate", lambda: evaluations.append(evaluate()))
    start = time.monotonic() - 1
    watchdog._log_suppressed_events(start)
    for number in range(1000):
        watchdog.on_event("GPU-a", "ecc_single_bit", 0, start + number / 1000)
    assert len(evaluations) <= 11
    watchdog.on_event("GPU-a", "xid", 79, start + 1)
    assert watchdog._tracker.gpus["GPU-a"].assessment.verdict == "exclude"
    logged_numbers = [fields["number"] for event, fields in lines if event == "driver_event"]
    assert logged_numbers == [None] * MAX_EVENT_LOG_LINES + [79]
    lines.clear()
    watchdog._log_suppressed_events(start + EVENT_LOG_PERIOD_S)
    watchdog.on_event("GPU-a", "ecc_single_bit", 0, start + EVENT_LOG_PERIOD_S)
    key = {"gpu": "GPU-a", "signal": "ecc_single_bit", "number": None}
    assert lines == [
        ("driver_events_not_logged", {**key, "count": 1000 - MAX_EVENT_LOG_LINES}),
        ("driver_event", key),
    ]
