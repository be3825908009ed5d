"""Tests the commands that change a daemon, against a real HTTP server and controller."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from rich.console import Console

from elastic_daemon.api.auth import AuthRules
from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.commands import operate
from elastic_daemon.cli.commands.operate import admin_request, follow_operation, format_operation
from elastic_daemon.errors import DaemonUnreachable, OperationUnavailable
from tests.unit.api.fake_control_plane import GPU, FakeControlPlane
from tests.unit.cli.command_line import Server, run, serving

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("clean_environment")]

WITH_KEYS = AuthRules(("api-key",), loopback=False, admin_key="admin-key")


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operate, "POLL_INTERVAL_S", 0.01)


@pytest.fixture
def plane() -> FakeControlPlane:
    return FakeControlPlane()


@pytest.fixture
def server(plane: FakeControlPlane, socket_dir: Path) -> Iterator[Server]:
    with serving(plane, socket_dir) as server:
        yield server


def run_at(directory: Path, *command: str) -> int:
    return run(*command, "--runtime-dir", str(directory))


def call_when(condition: Callable[[], object], then: Callable[[], None]) -> threading.Thread:
    """Call `then` in another thread once `condition` holds."""

    def wait() -> None:
        deadline = time.monotonic() + 10
        while not condition():
            assert time.monotonic() < deadline, "timed out waiting for the condition"
            time.sleep(0.005)
        then()

    thread = threading.Thread(target=wait)
    thread.start()
    return thread


@pytest.mark.usefixtures("server")
def test_scale(plane: FakeControlPlane, socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_at(socket_dir, "scale", "3") == 0
    assert plane.active == [0, 1, 2]
    assert capsys.readouterr().out.startswith("scale 4 -> 3: done after 0.0 s: ")
    assert run_at(socket_dir, "scale", "5", "--timeout", "30") == 0
    assert run_at(socket_dir, "scale", "3", "--retire", "0, 2") == 0
    assert plane.active == [1, 3, 4]


@pytest.mark.usefixtures("server")
def test_drain_exclude_and_release(
    plane: FakeControlPlane, socket_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_at(socket_dir, "drain", "1") == 0
    assert capsys.readouterr().out.startswith("drain rank 1: done after 0.0 s: ")
    assert run_at(socket_dir, "exclude", "2") == 0
    assert plane.active == [0, 3]
    assert run_at(socket_dir, "release", "1") == 0
    assert run_at(socket_dir, "release", "2") == 0
    assert plane.active == [0, 1, 2, 3]


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("name", [GPU, GPU[:12].upper(), GPU[:12].lower()])
def test_release_gpu(plane: FakeControlPlane, socket_dir: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    assert run_at(socket_dir, "release", name) == 0
    assert plane.released == [GPU]
    assert GPU in capsys.readouterr().out
    assert run_at(socket_dir, "release", "GPU-other") == 1
    assert re.fullmatch(r"elastic-daemon: .*GPU-other.*\n", capsys.readouterr().err)


@pytest.mark.usefixtures("server")
def test_automation(plane: FakeControlPlane, socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for switch in ("off", "on"):
        assert run_at(socket_dir, "automation", switch) == 0
        assert plane.automation is (switch == "on")
        assert run_at(socket_dir, "automation") == 0
        assert capsys.readouterr().out == f"automation is {switch}\n" * 2
    assert run_at(socket_dir, "automation", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"enabled": True}


@pytest.mark.usefixtures("server")
def test_as_json(socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_at(socket_dir, "scale", "3", "--json") == 0
    out, err = capsys.readouterr()
    body = json.loads(out)
    assert (body["state"], body["progress"], body["ranks"]) == ("done", {"from": 4, "to": 3, "active": 3}, [3])
    assert err == "", "an operation that finishes at once shows no progress"


def test_progress_prints_one_line_per_change(
    plane: FakeControlPlane, server: Server, socket_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plane.auto_reply = False
    shown = ""

    def progress_shown() -> bool:
        nonlocal shown
        shown += capsys.readouterr().err
        return "moving requests" in shown

    thread = call_when(progress_shown, lambda: server.call(plane.resume))
    assert run_at(socket_dir, "scale", "3") == 0
    thread.join()
    assert shown.count("scale 4 -> 3: moving requests, ranks 3 (4 active)") == 1


def test_progress_on_a_terminal(
    plane: FakeControlPlane, server: Server, socket_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    console = Console(force_terminal=True, width=100, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    monkeypatch.setattr(operate, "make_console", lambda **_: console)
    plane.auto_reply = False
    shown, format_progress = threading.Event(), operate._format_progress

    def spy(report: Any) -> Any:
        shown.set()
        return format_progress(report)

    monkeypatch.setattr(operate, "_format_progress", spy)
    thread = call_when(shown.is_set, lambda: server.call(plane.resume))
    assert run_at(socket_dir, "scale", "3") == 0
    thread.join()
    assert "moving requests, ranks 3" in console.export_text()


def test_no_wait(plane: FakeControlPlane, server: Server, socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    plane.auto_reply = False
    assert run_at(socket_dir, "scale", "3", "--no-wait") == 0
    (report,) = plane.operations.all()
    message = capsys.readouterr().out
    assert message == f"scale 4 -> 3: running, phase: moving requests (operation {report.operation})\n"
    assert run_at(socket_dir, "scale", "2") == 1
    assert report.operation in capsys.readouterr().err
    server.call(plane.resume)


def test_timed_out_operation_fails(
    plane: FakeControlPlane, server: Server, socket_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plane.auto_reply = False
    thread = call_when(lambda: plane.operations.is_busy, lambda: server.call(plane.tick, 5.0))
    assert run_at(socket_dir, "scale", "3", "--timeout", "5") == 1
    thread.join()
    assert "timed out" in capsys.readouterr().out


def test_polling_stops_after_the_grace_period(
    plane: FakeControlPlane,
    server: Server,
    socket_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(operate, "ROLLBACK_GRACE_S", 0.1)
    plane.auto_reply = False
    assert run_at(socket_dir, "scale", "3", "--timeout", "0.1") == 1
    assert "running" in capsys.readouterr().out


def test_polling_survives_a_reconnect(plane: FakeControlPlane, socket_dir: Path) -> None:
    plane.auto_reply = False
    first = Server(plane, socket_dir)
    endpoint = DaemonEndpoint(socket_dir)
    body = {"new_data_parallel_size": 3, "wait": False}
    operation_id = admin_request(endpoint, "/scale_elastic_ep", body).body["operation_id"]
    first.stop()
    servers: list[Server] = []
    thread = threading.Timer(0.2, lambda: (plane.resume(), servers.append(Server(plane, socket_dir))))
    thread.start()
    try:
        assert follow_operation(endpoint, operation_id, 10.0)["state"] == "done"
    finally:
        thread.join()
        servers[0].stop()


def test_unknown_operation_is_reported(plane: FakeControlPlane, socket_dir: Path) -> None:
    with (
        serving(plane, socket_dir),
        pytest.raises(OperationUnavailable, match=r"op-0.*restart.*`elastic-daemon status`"),
    ):
        follow_operation(DaemonEndpoint(socket_dir), "op-0", 10.0)


@pytest.mark.parametrize(
    ("error", "hint"),
    [
        (httpx.ReadError, "`elastic-daemon status`"),
        (httpx.ReadTimeout, "`elastic-daemon status`"),
        (httpx.ConnectError, "`elastic-daemon serve`"),
    ],
)
def test_hint_depends_on_whether_the_request_was_sent(
    socket_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: type[httpx.TransportError],
    hint: str,
) -> None:
    monkeypatch.setattr(httpx.Client, "request", Mock(side_effect=error("broken")))
    assert run_at(socket_dir, "scale", "3") == 3
    assert hint in capsys.readouterr().err


def test_polling_gives_up_on_an_unreachable_daemon(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operate, "UNREACHABLE_TIMEOUT_S", 0.05)
    with pytest.raises(DaemonUnreachable, match=str(socket_dir)):
        follow_operation(DaemonEndpoint(socket_dir), "op-0", 10.0)


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["scale", "9"], r"\b6\b"),
        (["scale", "1"], r"\b2\b"),
        (["scale", "3", "--retire", "7"], "retire_ranks"),
        (["drain", "8"], "rank 8"),
        (["exclude", "8"], "rank 8"),
        (["release", "8"], r"rank 8 .*\b[34]\b"),
    ],
)
def test_rejected_operation(
    socket_dir: Path, command: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_at(socket_dir, *command) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert re.search(message, err)
    assert run_at(socket_dir, *command, "--json") == 2
    assert json.loads(capsys.readouterr().out)["error"]["code"] == 400


@pytest.mark.parametrize(
    "command",
    [
        ["scale"],
        ["scale", "0"],
        ["scale", "-1"],
        ["scale", "three"],
        ["scale", "3", "--retire", "1,"],
        ["scale", "3", "--timeout", "0"],
        ["scale", "3", "--timeout", "nan"],
        ["scale", "3", "--timeout", "soon"],
        ["drain"],
        ["drain", "x"],
        ["exclude", "-1"],
        ["release", "rank-2"],
        ["release", "GPU-1/../x"],
        ["automation", "maybe"],
        ["reload", "2.0"],
    ],
    ids=" ".join,
)
def test_bad_arguments(command: list[str], tmp_path: Path) -> None:
    assert run_at(tmp_path, *command) == 2


@pytest.mark.parametrize(
    "command", [["scale", "3"], ["drain", "1"], ["release", GPU], ["automation"], ["reload"]], ids=" ".join
)
def test_no_daemon(command: list[str], socket_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_at(socket_dir, *command) == 3
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert "no daemon answers at" in err


def test_admin_key_is_sent(
    plane: FakeControlPlane, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with serving(plane, WITH_KEYS) as server:

        def attempt(*command: str) -> tuple[int, str]:
            return run(*command, "--url", server.url), capsys.readouterr().err

        code, message = attempt("scale", "3")
        assert code == 1
        assert "admin key" in message and "$ELASTIC_ADMIN_KEY" in message
        monkeypatch.setenv("ELASTIC_API_KEY", "api-key")
        code, message = attempt("scale", "3")
        assert code == 1
        assert "API key" in message and "$ELASTIC_ADMIN_KEY" not in message
        assert attempt("automation")[0] == 0
        assert plane.active == [0, 1, 2, 3]
        monkeypatch.setenv("ELASTIC_ADMIN_KEY", "admin-key")
        assert attempt("scale", "3")[0] == 0
        assert plane.active == [0, 1, 2]


def test_loopback_without_keys_needs_no_key(plane: FakeControlPlane) -> None:
    with serving(plane, AuthRules((), loopback=True)) as server:
        assert run("scale", "3", "--url", server.url) == 0
    assert plane.active == [0, 1, 2]


def test_format_finished_operation() -> None:
    report: dict[str, Any] = {"kind": "scale", "id": "op-1", "progress": {"from": 4, "to": 6}, "ranks": [4, 5]}
    ended = {**report, "state": "rolled back", "ended": "2026-01-31T12:00:00Z", "seconds": 12.34, "message": "no GPU"}
    assert format_operation(ended) == "scale 4 -> 6: rolled back after 12.3 s: no GPU"
