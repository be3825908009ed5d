"""`corruption_detected` is recorded exactly once, whether or not the front end names the responses."""

import asyncio
import time
from datetime import datetime

import pytest

from elastic_daemon.head.supervisor.links import affected_responses
from elastic_daemon.head.supervisor.links.affected_responses import AffectedResponses
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.frontend_messages import ListResponses, ResponsesListed
from tests.support.clock import STEPS_S, step_clock

FIELDS = {"rank": 1, "last_good_at": 86400.0}


def recorded(events):
    return [(e["rank"], e["responses"], e["request_ids"], e["responses_complete"]) for e in events.since(0)]


async def test_event_has_the_reply() -> None:
    affected, sent = AffectedResponses(events := EventLog()), []
    affected.record(FIELDS, sent.append)
    assert (sent, recorded(events)) == ([ListResponses(1, 86400.0)], [])
    affected.on_listed(ResponsesListed(1, 300, ("a",), True))
    affected.give_up()
    assert recorded(events) == [(1, 300, ("a",), True)]


async def test_event_does_not_depend_on_a_front_end(monkeypatch) -> None:
    monkeypatch.setattr(affected_responses, "REPLY_TIMEOUT_S", 0.0)
    affected = AffectedResponses(events := EventLog())
    affected.record(FIELDS, None)
    affected.record({"rank": 2, "last_good_at": None}, lambda _: None)
    await asyncio.wait_for(events.wait_for_event(1), 60)
    affected.on_listed(ResponsesListed(2, 5, ("late",), True))
    assert recorded(events) == [(1, 0, (), False), (2, 0, (), False)]


@pytest.mark.parametrize("step_s", STEPS_S)
async def test_last_good_at_is_on_the_clock_of_the_event(monkeypatch, step_s) -> None:
    affected, since = AffectedResponses(events := EventLog()), time.monotonic() - 100
    step_clock(monkeypatch, step_s)
    affected.record({"rank": 1, "last_good_at": since}, None)
    [event] = events.since(0)
    assert event["time"] - datetime.fromisoformat(event["last_good_at"]).timestamp() == pytest.approx(100, abs=20)
