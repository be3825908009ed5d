"""The gateway acts once on each finding, on whichever clock a daemon reports it."""

import pytest

from elastic_daemon.gateway.decisions.dispatcher import Dispatcher, Timeouts
from elastic_daemon.gateway.decisions.protocol import Demand, Fail, Kind, Request
from tests.unit.gateway.test_changing_daemons import poll


@pytest.mark.parametrize(("count", "age_s", "is_ended"), [(1, 205, False), (2, 205, True), (1, 150, True)])
def test_finding_that_a_new_head_repeats_ends_no_stream(count, age_s, is_ended):
    (dispatcher := Dispatcher(Timeouts(500, 900))).set_daemons({"old": 1, "new": 1})
    poll(dispatcher, "old", corruption=(1, 7000), sent_at=7005)
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, "base")))
    dispatcher.on_accepted(request, "w")
    dispatcher.tick(100)
    dispatcher.on_output(request, has_begun=True)
    poll(dispatcher, "new")
    dispatcher.on_broken(request)
    dispatcher.tick(200)
    poll(dispatcher, "old", corruption=(count, 30 - age_s), sent_at=30)
    assert any(isinstance(action, Fail) for action in dispatcher.take_actions()) == is_ended
