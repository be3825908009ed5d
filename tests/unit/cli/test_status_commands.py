"""Tests `status` and `events` against the real control app with a fake control plane."""

import json
import os
import re
import threading
import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

from elastic_daemon import __version__
from elastic_daemon.cli import client
from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.commands import events as events_command
from elastic_daemon.cli.commands.events import follow_events, format_event
from elastic_daemon.cli.commands.status import _render_summary, render_status
from elastic_daemon.cli.summaries import format_duration, format_recovery
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.protocol import RankHealth
from elastic_daemon.errors import DaemonUnreachable
from elastic_daemon.node.runtime.shared_memory import SharedLog
from elastic_daemon.telemetry.events import EventLog
from tests.support.messages import numbers_in
from tests.unit.cli.command_line import Plane, Server, run, serving
from watchdog import cli as watchdog_cli
from watchdog.status import status_path, write_status

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (Status.OK, 0),
        (Status.DEGRADED, 0),
        (Status.RECOVERING, 0),
        (Status.STARTING, 1),
        (Status.UNAVAILABLE, 1),
        (Status.STOPPING, 1),
        (None, 1),
    ],
)
def test_status_exit_code_and_header(
    status: Status | None, code: int, socket_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(Plane(status), socket_dir):
        assert run("status", "--runtime-dir", str(socket_dir)) == code
    first_line = capsys.readouterr().out.splitlines()[0]
    assert first_line.split(":")[0] == (status or Status.STARTING).value


def test_status_shows_all_fields(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with serving(Plane(), socket_dir):
        run("status", "--runtime-dir", str(socket_dir))
    header, summary, version, columns, first, second, recovery = map(str.rstrip, capsys.readouterr().out.splitlines())
    assert __version__ in version
    assert header == "degraded: rank 2: process ended [not markup]"
    assert summary == (
        "model tiny-moe · epoch 7 · ranks 3/4 active · expert safety - · survivable losses 1 · in flight 12"
    )
    assert columns.split() == ["rank", "state", "gpu", "pids", "since", "in", "flight", "reason"]
    assert first.split() == ["0", "active", "-", "4711", "3", "m", first.split()[6], "s", "12", "-"]
    assert second.split()[:4] == ["2", "excluded", "-", "-"]
    assert second.endswith("process ended")
    assert recovery == (
        "last recovery: shrink to epoch 7, lost rank 2 (rank 2: process ended): "
        "detect 1.2, fence 2.0, total 88.4 ms; requests: 9 kept, 3 replayed, 0 restarted, 0 lost"
    )


def test_status_shows_the_oldest_integrity_check() -> None:
    view = Plane().health()
    assert view.snapshot is not None
    recent = RankHealth(0, RankState.ACTIVE, 0.0, None, 1, check_period_s=9.0, checked_at=999.0)
    ranks = (recent, replace(recent, rank=1, check_period_s=4.0, checked_at=993.0))
    body = replace(view, snapshot=replace(view.snapshot, ranks=ranks), wall_clock_offset=0.0).to_json()
    *_, checks, _recovery = render_status(body, datetime.fromtimestamp(1000, UTC)).renderables
    assert numbers_in(str(checks)) == [9, 7]


def test_status_reports_too_few_ranks():
    size = {"active": 0, "target": 4}
    body = {"data_parallel_size": size, "expert_safety": None, "survivable_losses": -1, "in_flight": 0}
    assert "ranks 0/4 active · expert safety - · too few to serve" in _render_summary(body).plain


def test_status_as_json_is_the_body_of_health(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with serving(Plane(), socket_dir):
        run("status", "--json", "--runtime-dir", str(socket_dir))
    body = json.loads(capsys.readouterr().out)
    assert body["status"] == "degraded"
    assert body["last_shrink"]["requests"] == {"kept": 9, "replayed": 3, "restarted": 0, "lost": 0}


@pytest.mark.parametrize("command", [["status"], ["status", "--json"], ["events"], ["events", "--follow"]])
def test_no_daemon(command: list[str], socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*command, "--runtime-dir", str(socket_dir)) == 3
    out, err = capsys.readouterr()
    assert out == ""
    assert err.count("\n") == 1
    assert f"no daemon answers at {socket_dir}/http.sock: " in err
    assert err.endswith("start one with `elastic-daemon serve`\n")


@pytest.mark.parametrize("url", ["http://127.0.0.1:1", "no-url", "http://[::1"])
def test_no_daemon_at_url(url: str, tmp_path: Path) -> None:
    with pytest.raises(DaemonUnreachable, match="no daemon answers at"):
        DaemonEndpoint(tmp_path, url).health()


def test_unexpected_health_response(tmp_path: Path) -> None:
    with pytest.raises(DaemonUnreachable, match="the supervisor does not answer"):
        DaemonEndpoint(tmp_path).validate_health({"error": "the supervisor does not answer: it is gone"})
    with pytest.raises(DaemonUnreachable, match="/health"):
        DaemonEndpoint(tmp_path).validate_health([])


@pytest.mark.parametrize(
    ("body", "lines"),
    [
        (
            {"status": "starting"},  # the response to a client without a key
            ["starting", "for details, set ELASTIC_API_KEY to one of the daemon's keys"],
        ),
        (
            {"status": "starting", "reason": "importing the engine", "epoch": 0, "model": "m"},
            ["starting: importing the engine", "model m · epoch 0"],
        ),
    ],
)
def test_status_during_startup(body: dict[str, Any], lines: list[str]) -> None:
    console = Console(width=100)
    with console.capture() as capture:
        console.print(render_status(body, datetime.now(UTC)))
    assert capture.get().splitlines() == lines


def test_events(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plane = Plane()
    plane.events.record("rank_excluded", {"rank": 2, "reason": "process ended"})
    plane.events.record("frontend_ready", {})
    capsys.readouterr()  # discard the events' log lines
    with serving(plane, socket_dir):
        assert run("events", "--runtime-dir", str(socket_dir)) == 0
    first, second = capsys.readouterr().out.splitlines()
    assert first.split(" ", 1)[1] == 'rank_excluded rank=2 reason="process ended"'
    assert second.split(" ", 1)[1] == "frontend_ready"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("plain", "plain"),
        ("two words", '"two words"'),
        ("", '""'),
        ("a=b", '"a=b"'),
        ("größe", "größe"),
        (3, "3"),
        (0.25, "0.25"),
        (None, "null"),
        ([1, 2], "[1, 2]"),
        ({"a": 1}, '{"a": 1}'),
    ],
)
def test_format_event(value: object, expected: str) -> None:
    event: Mapping[str, Any] = {"id": 1, "time": 1_700_000_000.25, "event": "happened", "what": value}
    assert format_event(event) == f"2023-11-14T22:13:20.250Z happened what={expected}"


def test_follow_resumes_without_duplicates(
    socket_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(events_command, "RECONNECT_DELAY_S", 0.01)
    plane = Plane()
    events = follow_events(DaemonEndpoint(socket_dir))
    with serving(plane, socket_dir) as server:
        server.record("one")
        assert next(events)["event"] == "one"
        server.record("two")
        assert next(events)["event"] == "two"
    plane.events.record("three", {})
    restarted: list[Server] = []

    def restart_after_disconnect() -> None:
        while "retrying" not in capsys.readouterr().err:
            time.sleep(0.01)
        restarted.append(Server(plane, socket_dir))

    restarter = threading.Thread(target=restart_after_disconnect, daemon=True)
    restarter.start()
    try:
        assert next(events)["event"] == "three"
    finally:
        restarter.join(20)
        restarted[0].stop()


def test_follow_starts_over_after_a_restart(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events_command, "RECONNECT_DELAY_S", 0.01)
    events = follow_events(DaemonEndpoint(socket_dir))
    first = Plane()
    for name in ("a", "b", "c"):
        first.events.record(name, {})
    with serving(first, socket_dir):
        assert [next(events)["event"] for _ in range(3)] == ["a", "b", "c"]
    second = Plane()
    second.events.record("other", {})
    with serving(second, socket_dir):
        assert next(events)["event"] == "other"


def test_follow_repeats_nothing_after_a_crash(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events_command, "RECONNECT_DELAY_S", 0.01)
    events, first, second = follow_events(DaemonEndpoint(socket_dir)), Plane(), Plane()
    first.events = EventLog(store := SharedLog())
    first.events.record("saved", {})
    second.events = EventLog(store, first_id=1000)
    first.events.record("unsaved", {})
    second.events.record("unplanned_restart", {})
    with serving(first, socket_dir):
        assert [next(events)["event"] for _ in range(2)] == ["saved", "unsaved"]
    with serving(second, socket_dir):
        assert next(events)["event"] == "unplanned_restart"


def test_follow_times_out(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events_command, "RECONNECT_DELAY_S", 0.01)
    monkeypatch.setattr(events_command, "RECONNECT_TIMEOUT_S", 0.3)
    plane = Plane()
    plane.events.record("last", {})
    events = follow_events(DaemonEndpoint(socket_dir))
    with serving(plane, socket_dir):
        next(events)
    with pytest.raises(DaemonUnreachable):
        next(events)


@pytest.fixture
def runtime_dirs(clean_environment: pytest.MonkeyPatch, socket_dir: Path) -> tuple[Path, Path]:
    """Return the runtime directories of the user's own daemon and of the system service."""
    own, service = socket_dir / "elastic-daemon", socket_dir / "service"
    clean_environment.setattr(client, "SERVICE_RUNTIME_DIR", service)
    clean_environment.setenv("XDG_RUNTIME_DIR", str(socket_dir))
    own.mkdir()
    service.mkdir()
    return own, service


def test_falls_back_to_the_system_service(runtime_dirs: tuple[Path, Path], capsys: pytest.CaptureFixture[str]) -> None:
    """A drill does not fall back, because it kills ranks."""
    own, service = runtime_dirs

    def selected_dir(*command: str) -> Path:
        return DaemonEndpoint.from_arguments(make_parser().parse_args(command)).runtime_dir

    assert selected_dir("status") == own
    with serving(Plane(), service):
        assert (selected_dir("status"), selected_dir("drill"), selected_dir("status", "--runtime-dir", "x")) == (
            service,
            own,
            Path("x"),
        )
        assert capsys.readouterr().err == ""
        for operation in (("exclude", "2"), ("scale", "3"), ("automation", "off")):
            assert selected_dir(*operation) == service
            assert re.fullmatch(f"elastic-daemon: .*{service}\n", capsys.readouterr().err)
        with serving(Plane(), own):
            assert selected_dir("status") == own
            err = capsys.readouterr().err
            assert err.count("\n") == 1
            assert re.search(f"{own};.*--runtime-dir {service}\n$", err)
            selected_dir("status", "--runtime-dir", str(own))
            selected_dir("status", "--url", "http://127.0.0.1:1")
            assert capsys.readouterr().err == ""


@pytest.mark.parametrize("stale_file", ["http.sock", "daemon.lock"])
def test_no_fallback_if_own_daemon_has_crashed(
    runtime_dirs: tuple[Path, Path], stale_file: str, capsys: pytest.CaptureFixture[str]
) -> None:
    own, service = runtime_dirs
    (own / stale_file).touch()
    with serving(Plane(), service):
        assert (run("status"), run("automation", "off")) == (3, 3)
    err = capsys.readouterr().err
    assert f"no daemon answers at {own}/http.sock: " in err
    assert f"--runtime-dir {service}\n" in err


def test_error_names_both_runtime_directories(
    runtime_dirs: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    own, service = runtime_dirs
    assert run("status") == 3
    err = capsys.readouterr().err
    assert f"no daemon answers at {own}/http.sock or {service}/http.sock: " in err
    assert err.endswith("start one with `elastic-daemon serve`\n")
    monkeypatch.setattr("os.access", lambda *_: False)  # tests may run as root, who has access everywhere
    assert run("drain", "2") == 3
    assert re.search(f"as root.*{service}\n$", capsys.readouterr().err)


def test_watchdog_falls_back_to_the_system_service(clean_environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    service, own = tmp_path / "service", tmp_path / "elastic-daemon"
    clean_environment.setattr(watchdog_cli, "SERVICE_RUNTIME_DIR", service)
    clean_environment.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert watchdog_cli.find_runtime_dir() == own
    for directory in (service, own):
        directory.mkdir()
        write_status(directory, {})
        assert watchdog_cli.find_runtime_dir() == directory
    os.utime(status_path(own), (0, 0))
    assert watchdog_cli.find_runtime_dir() == service, "the user's own watchdog has exited"
    clean_environment.setattr(watchdog_cli, "AGENT_RUNTIME_DIR", tmp_path)
    write_status(tmp_path, {})
    assert watchdog_cli.find_runtime_dir() == service
    status_path(service).unlink()
    assert watchdog_cli.find_runtime_dir() == tmp_path, "a worker node"


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (-1, "0 s"),
        (0.9, "0 s"),
        (59, "59 s"),
        (60, "1 m 0 s"),
        (192, "3 m 12 s"),
        (7500, "2 h 5 m"),
        (349200, "4 d 1 h"),
    ],
)
def test_format_duration(seconds: float, expected: str) -> None:
    assert format_duration(seconds) == expected


def test_format_recovery_without_requests() -> None:
    report = {"epoch": 1, "kind": "start", "ranks": [], "cause": "start", "seconds": {"total": 0.057}, "requests": None}
    assert format_recovery(report) == "start to epoch 1 (start): total 57.0 ms"


@pytest.mark.parametrize(
    "command", ["serve", "status", "scale", "drain", "exclude", "release", "automation", "events", "drill"]
)
def test_every_command_has_help_with_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(command, "--help") == 0
    assert f"examples:\n  elastic-daemon {command}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("command", "function"),
    [
        ("status", "commands.status.run_status"),
        ("events", "commands.events.run_events"),
        ("drill", "drill.command.run_drill_command"),
    ],
)
def test_command_is_dispatched(command: str, function: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"elastic_daemon.cli.{function}", handler := Mock(return_value=42))
    assert run(command) == 42
    assert handler.call_args.args[0].url is None
