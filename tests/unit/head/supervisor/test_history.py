"""Events and counters in the state directory."""

import json
from types import SimpleNamespace

import pytest

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.stored_history import find_history
from elastic_daemon.controller.protocol import Exit
from elastic_daemon.head.supervisor.state.history import HistoryWriter, restore_history
from elastic_daemon.node.runtime.history_files import history_dir, previous_history_dir
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog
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
