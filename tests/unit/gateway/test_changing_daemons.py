"""What the gateway notices when daemons come and go, or change their names, versions or trust."""

from collections import Counter
from types import SimpleNamespace

import pytest
from starlette.responses import JSONResponse

from elastic_daemon.gateway.decisions.dispatcher import Dispatcher, Timeouts
from elastic_daemon.gateway.decisions.fleet import assess_fleet
from elastic_daemon.gateway.decisions.model_names import REMEMBERED_S
from elastic_daemon.gateway.decisions.protocol import Demand, Fail, Kind, Request
from elastic_daemon.gateway.events import GatewayEvents
from elastic_daemon.gateway.fleet_routes import Answer, report_health
from elastic_daemon.wire.tunnel import ServerState, ServerStatus


def poll(dispatcher, url, adapters=(), **fields):
    status = ServerStatus(ServerState.READY, "w", True, {"base": "", **dict(adapters)}, **fields)
    dispatcher.on_poll(dispatcher.daemons[url], dispatcher.begin_poll(), status, True)
    dispatcher.names.update(dispatcher.daemons.values(), dispatcher.now)
    return dispatcher.names


@pytest.fixture
def dispatcher():
    (dispatcher := Dispatcher(Timeouts(500, 900))).set_daemons({"old": 1, "new": 1})
    poll(dispatcher, "old", {"sql": "v1"})
    return dispatcher


@pytest.mark.parametrize("weights", [{"old": 0, "new": 1}, {"new": 1}])
def test_a_name_that_a_rollout_drops_is_reported_until_it_is_back_or_forgotten(dispatcher, weights):
    assert not poll(dispatcher, "new").warning
    dispatcher.set_daemons(weights)
    assert poll(dispatcher, "new").warning.endswith(" sql")
    assert not poll(dispatcher, "new", {"sql": "v2"}).warning
    assert list(poll(dispatcher, "new").dropped) == ["sql"]  # it has restarted without the adapter
    dispatcher.tick(REMEMBERED_S)
    assert not poll(dispatcher, "new").warning


def test_two_versions_are_reported_and_an_unload_is_not(dispatcher):
    assert poll(dispatcher, "new", {"sql": "v2"}).adapter_versions == {"sql": 2}
    assert dispatcher.names.warning.endswith(" sql")
    for url, digest in (("old", "v1"), ("new", "v2")):
        assert not poll(dispatcher, url, retired=frozenset({("sql", digest)})).warning


@pytest.mark.parametrize(("since", "is_ended"), [(5, True), (50, False)])
def test_corruption_ends_a_stream_that_has_left_with_distrusted_tokens(dispatcher, since, is_ended):
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, "base")))
    dispatcher.on_accepted(request, "w")
    dispatcher.tick(10)
    dispatcher.on_output(request, has_begun=True)
    poll(dispatcher, "new")
    dispatcher.on_broken(request)
    assert request.attempt.daemon.url == "new"
    dispatcher.tick(100)
    poll(dispatcher, "old", corruption=(1, 7000 + since), sent_at=7100)
    assert any(isinstance(action, Fail) for action in dispatcher.take_actions()) == is_ended


def lose(dispatcher, url, is_starting=False):
    dispatcher.on_poll(dispatcher.daemons[url], dispatcher.begin_poll(), None, is_starting, is_starting=is_starting)


def status_of(dispatcher):
    return assess_fleet(dispatcher.daemons.values(), len(dispatcher.held)).status


@pytest.mark.parametrize("was_seen", [True, False])
def test_a_drained_daemon_stands_in_while_the_new_one_is_down(dispatcher, was_seen):
    dispatcher.set_daemons({"old": 0, "new": 1})
    if was_seen:
        poll(dispatcher, "new")
    lose(dispatcher, "new")
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, "base")))
    assert (request.attempt.daemon.url, status_of(dispatcher)) == ("old", "degraded")
    poll(dispatcher, "new")
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, "base")))
    lose(dispatcher, "old")
    assert (request.attempt.daemon.url, status_of(dispatcher)) == ("new", "ok")


@pytest.mark.parametrize(("lost", "status"), [("new", "degraded"), ("old", "unavailable")])
def test_the_fleet_is_unavailable_if_any_model_is(dispatcher, lost, status):
    poll(dispatcher, "new")
    lose(dispatcher, lost)
    assert status_of(dispatcher) == status


@pytest.mark.parametrize(
    ("stalled", "status"), [(["new"], "degraded"), (["old"], "unavailable"), (["old", "new"], "unavailable")]
)
def test_a_stalled_daemon_serves_no_model(dispatcher, stalled, status):
    poll(dispatcher, "old", {"sql": "v1"}, stalled_s=60 * ("old" in stalled))
    poll(dispatcher, "new", stalled_s=60 * ("new" in stalled))
    assert status_of(dispatcher) == status


@pytest.mark.parametrize("urls", [["old"], ["old", "new"]])
@pytest.mark.parametrize("own_status", ["ok", "degraded", "recovering"])
@pytest.mark.parametrize(("stalled_s", "code"), [(1, 200), (60, 503)])
async def test_health_fails_if_all_have_stalled_whatever_they_say(dispatcher, urls, own_status, stalled_s, code):
    async def fetch(_):
        return Answer(JSONResponse({"status": own_status}), None)

    dispatcher.set_daemons(dict.fromkeys(urls, 1))
    for url in urls:
        poll(dispatcher, url, stalled_s=stalled_s, health=own_status)
    exchanges = SimpleNamespace(dispatcher=dispatcher, metrics=SimpleNamespace(read=Counter))
    assert (await report_health(exchanges, GatewayEvents(), fetch)).status_code == code


def test_a_reader_of_the_previous_gateway_misses_no_event(dispatcher):
    poll(dispatcher, "new")
    for events in (logs := (GatewayEvents(), GatewayEvents())):
        events.record_changes(dispatcher.daemons.values(), Counter())
    for one, other in (logs, logs[::-1]):
        assert [len(other.after(event["id"])) for event in one.after(0)] == [2, 2]


@pytest.mark.parametrize("has_failed_to_start", [False, True])
def test_requests_wait_for_as_long_as_a_start_takes_unless_it_has_failed(dispatcher, has_failed_to_start):
    dispatcher.set_daemons({"old": 1})
    for is_starting in (False, True, not has_failed_to_start, True):
        lose(dispatcher, "old", is_starting)
    dispatcher.on_arrived(request := Request(Demand(Kind.GENERATION, "sql")))
    for now in range(0, 5000, 100):
        dispatcher.tick(now)
    poll(dispatcher, "old", {"sql": "v1"})
    assert (request.attempt is None) == has_failed_to_start


def test_a_request_on_a_frozen_daemon_counts_as_waiting(dispatcher):
    dispatcher.set_daemons({"old": 1})
    for kind in (Kind.GENERATION, Kind.CONTROL):
        dispatcher.on_arrived(Request(Demand(kind)))
    assert (dispatcher.count_waiting(), dispatcher.daemons["old"].in_flight) == (0, 1)
    dispatcher.tick(300)
    assert dispatcher.count_waiting() == 1
