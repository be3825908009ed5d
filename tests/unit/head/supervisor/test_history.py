"""Events and counters in the state directory."""

import errno
import json
from types import SimpleNamespace

import pytest

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.stored_history import find_history
from elastic_daemon.controller.protocol import Exit
from elastic_daemon.head.supervisor.state import history
from elastic_daemon.head.supervisor.state.history import HistoryWriter, restore_history
from elastic_daemon.node.runtime.history_files import history_dir, previous_history_dir
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import MAX_EVENT_ID, EventLog
from elastic_daemon.telemetry.metrics import Metrics
from tests.unit.api.fake_control_plane import FakeControlPlane

FORMAT_1 = {
    "run.json": {"version": 1, "has_crashed": True, "in_flight": 3, "metrics": {"elastic_requests_lost": [[[], [5]]]}},
    "events.json": {"version": 1, "events": [{"id": 7, "time": 1.5, "event": "serving"}]},
}


@pytest.fixture
def settings(tmp_path):
    return Settings(state_dir=tmp_path / "state")


async def restore(settings):
    shared = SimpleNamespace(metrics=SharedRecord(), events=SharedLog())
    return (await restore_history(settings, shared)).crashed, Metrics(shared.metrics), EventLog(shared.events)


async def run_daemon(settings, tmp_path, *, has_served, on_request):
    plane = FakeControlPlane()
    plane.metrics.lost.inc(5)
    plane.metrics.client_gap.observe(0.3)
    plane.events.record("rank_excluded", {"rank": 1})
    await HistoryWriter(plane, settings, tmp_path, lambda: has_served).close(Exit(int(not on_request), "its reason"))
    return plane


def write_files(settings, files):
    history_dir(settings).mkdir(parents=True)
    for name, body in files.items():
        (history_dir(settings) / name).write_text(json.dumps(body))


async def test_next_daemon_continues_after_a_crash(settings, tmp_path):
    plane = await run_daemon(settings, tmp_path, has_served=True, on_request=False)
    run, metrics, events = await restore(settings)
    assert run.has_crashed
    assert (metrics.totals(), events.since(0)) == (plane.metrics.totals(), plane.events.since(0))


async def start(settings, shared=None):
    """Return the control plane of a daemon that has recorded its first event."""
    shared = shared or SimpleNamespace(metrics=SharedRecord(), events=SharedLog())
    previous, plane = await restore_history(settings, shared), FakeControlPlane()
    plane.events = EventLog(shared.events, previous.next_event_id)
    plane.events.record("starting", {})
    return plane


def names_after(plane, event_id):
    return [event.name for event in plane.events.after(event_id)]


async def test_ids_rise_across_crashes_and_stops_even_if_events_were_not_saved(settings, tmp_path):
    seen = 0
    for code in (1, None, None, 0, None, 0, 0, 1, 1):  # None: it is killed before it saves anything
        plane = await start(settings)
        assert names_after(plane, seen) == ["starting"] and seen < plane.events.newest_id <= MAX_EVENT_ID
        if code is not None:
            await HistoryWriter(plane, settings, tmp_path, lambda: True).close(Exit(code, "its reason"))
        plane.events.record("unsaved", {})
        seen = plane.events.newest_id


@pytest.mark.parametrize("trouble", ["another state directory", "full disk"])
async def test_a_reader_misses_nothing_of_a_daemon_that_cannot_know_its_id(settings, tmp_path, monkeypatch, trouble):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    seen = [(await start(settings)).events.newest_id]
    if trouble == "full disk":
        monkeypatch.setattr(history, "save_state", fail)
    for head in "abcde":
        plane = await start(settings if trouble == "full disk" else Settings(state_dir=tmp_path / head))
        plane.events.record("serving", {})
        assert all(names_after(plane, event_id) == ["starting", "serving"] for event_id in seen)
        seen += [event.id for event in plane.events.after(0)]
    assert len(set(seen)) == len(seen)


async def test_the_next_supervisor_repeats_no_id(settings):
    write_files(settings, FORMAT_1)
    await start(settings, shared := SimpleNamespace(metrics=SharedRecord(), events=SharedLog()))
    events = (await start(settings, shared)).events  # the first has died before its first snapshot
    events.record("huge", {"text": "x" * (2 << 20)})
    (successor := EventLog(shared.events)).record("supervisor_replaced", {})
    ids = [event.id for event in successor.after(0)]
    assert ids == sorted(set(ids)) and len(ids) == 5 and ids[-1] > events.newest_id


async def test_last_fault_outlasts_a_crash(settings):
    write_files(settings, FORMAT_1 | {"status.json": {"version": 1, "health": {"last_fault": {"cause": "hung"}}}})
    shared = SimpleNamespace(metrics=SharedRecord(), events=SharedLog())
    assert (await restore_history(settings, shared)).last_fault == {"cause": "hung"}


async def test_stop_and_failed_first_start_are_no_crash(settings, tmp_path):
    await run_daemon(settings, tmp_path, has_served=True, on_request=True)
    await restore(settings)
    await run_daemon(settings, tmp_path, has_served=False, on_request=False)
    run, metrics, events = await restore(settings)
    assert (run, metrics.totals()["requests"]["lost"], events.since(0)) == (None, 0, [])
    assert "rank_excluded" in (previous_history_dir(history_dir(settings)) / "events.json").read_text()


@pytest.mark.parametrize("has_served", [True, False])
async def test_last_exit_is_known_while_down_and_to_the_next_daemon_only(settings, tmp_path, has_served):
    await run_daemon(settings, tmp_path, has_served=has_served, on_request=False)
    assert find_history(settings.state_dir, DaemonEndpoint(tmp_path / "another")) is None
    stored = find_history(settings.state_dir, DaemonEndpoint(tmp_path))
    assert (stored.last_exit["code"], stored.last_exit["reason"]) == (1, "its reason")
    assert [event["event"] for event in stored.events] == ["rank_excluded"] * has_served
    shared = SimpleNamespace(metrics=SharedRecord(), events=SharedLog())
    assert (await restore_history(settings, shared)).last_exit == stored.last_exit
    after_kill = (await restore_history(settings, shared)).last_exit
    assert after_kill["code"] is None if has_served else after_kill is None


async def test_daemon_on_another_port_has_its_own_history(settings, tmp_path):
    await run_daemon(settings, tmp_path, has_served=True, on_request=False)
    assert (await restore(settings.model_copy(update={"port": 8001})))[0] is None


async def test_format_1_opens(settings):
    write_files(settings, FORMAT_1)
    run, metrics, events = await restore(settings)
    assert (run.in_flight, metrics.totals()["requests"]["lost"], events.newest_id) == (3, 5, 7)


@pytest.mark.parametrize("name", FORMAT_1)
@pytest.mark.parametrize("body", [None, [], {"version": 1}, {"version": 1, "events": [3], "metrics": "x"}])
async def test_damaged_file_does_not_stop_a_start(settings, name, body):
    write_files(settings, FORMAT_1 | {name: body})
    run, _, events = await restore(settings)
    assert (run is None, events.since(0)) == (name == "run.json", [])
