"""The operator's target survives a daemon restart, and no content of its state file prevents startup."""

import asyncio
import json
import time
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.state.writer import StateWriter
from elastic_daemon.node.runtime.state_files import TARGET_FILE_NAME, choose_start_target, load_target, save_target
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import load_settings

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.fixture
def state(tmp_path: Path) -> Path:
    return tmp_path / "state"


def settings_with(state: Path, **overrides: object) -> Settings:
    return load_settings({"state_dir": state, **overrides})


def test_round_trip(state: Path) -> None:
    settings = settings_with(state)
    assert load_target(settings) is None
    for target in (3, 5):
        save_target(settings, target)
        assert load_target(settings) == target
    body = json.loads((state / TARGET_FILE_NAME).read_text())
    assert (body["version"], body["target"]) == (1, 5)
    assert abs(body["at"] - time.time()) < 60
    assert (state.stat().st_mode & 0o777, (state / TARGET_FILE_NAME).stat().st_mode & 0o777) == (0o700, 0o600)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "3",
        "null",
        "{}",
        '{"version": 2, "target": 3}',
        '{"version": 1}',
        '{"version": 1, "target": "3"}',
        '{"version": 1, "target": true}',
        '{"version": 1, "target": 0}',
        '{"version": 1, "target": 2.5}',
    ],
)
def test_corrupt_file_is_moved_aside(state: Path, text: str) -> None:
    state.mkdir()
    (state / TARGET_FILE_NAME).write_text(text)
    with capture_logs() as logs:
        assert load_target(settings_with(state)) is None
    (record,) = logs
    assert (record["event"], record["log_level"]) == ("target_corrupt", "warning")
    (aside,) = state.iterdir()
    assert str(aside) == record["moved_to"]
    assert aside.read_text() == text
    assert load_target(settings_with(state)) is None


def test_unreadable_file_is_logged(state: Path) -> None:
    (state / TARGET_FILE_NAME).mkdir(parents=True)
    with capture_logs() as logs:
        assert load_target(settings_with(state)) is None
    assert [record["event"] for record in logs] == ["target_unreadable"]


def test_reset_target_deletes_file(state: Path) -> None:
    save_target(settings_with(state), 3)
    assert load_target(settings_with(state, reset_target=True)) is None
    assert load_target(settings_with(state)) is None
    assert load_target(settings_with(state, reset_target=True)) is None


def test_choose_start_target(state: Path) -> None:
    settings = settings_with(state, data_parallel_size=4)
    assert (choose_start_target(settings, None, 2, 6).target, choose_start_target(settings, None, 2, 6).event) == (
        4,
        None,
    )
    restored = choose_start_target(settings, 3, 2, 6)
    assert (restored.target, restored.event) == (3, "target_restored")
    assert restored.fields == {"target": 3, "stored": 3, "data_parallel_size": 4}
    for stored in (1, 7):
        ignored = choose_start_target(settings, stored, 2, 6)
        assert (ignored.target, ignored.event) == (4, "target_ignored")
        assert "2 and 6" in ignored.fields["reason"]
    reset = choose_start_target(settings_with(state, reset_target=True), None, 2, 6)
    assert (reset.target, reset.event) == (4, "target_reset")


@pytest.mark.parametrize(("mode", "expected"), [("on", (4, "target_ignored")), ("advise", (3, "target_restored"))])
def test_only_autoscaling_overrides_the_stored_target(state: Path, mode: str, expected: tuple[int, str]) -> None:
    start = choose_start_target(settings_with(state, data_parallel_size=4, max_ranks=6, autoscale=mode), 3, 2, 6)
    assert (start.target, start.event) == expected


async def test_last_write_wins(state: Path) -> None:
    settings = settings_with(state)
    writer = StateWriter(settings)
    await asyncio.gather(*(writer.store(p.StoreTarget(target)) for target in range(1, 20)))
    assert load_target(settings) == 19
    assert [path.name for path in state.iterdir()] == [TARGET_FILE_NAME]


async def test_disk_error_is_only_logged(state: Path) -> None:
    state.write_text("a file where the directory should be")
    with capture_logs() as logs:
        await StateWriter(settings_with(state)).store(p.StoreTarget(3))
    assert [(record["event"], record["log_level"]) for record in logs] == [("target_not_stored", "error")]


def test_state_dir_defaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    run = tmp_path / "run"
    assert load_settings({"runtime_dir": run}).effective_state_dir == run / "state"
    assert load_settings({"runtime_dir": run, "device": "cuda"}).effective_state_dir == tmp_path / "home/elastic-daemon"
    assert load_settings({"runtime_dir": run, "state_dir": tmp_path / "s"}).effective_state_dir == tmp_path / "s"


@pytest.mark.parametrize(
    ("host", "changes", "has_state_dir", "expected"),
    [
        ("a", {}, False, 3),
        ("b", {}, False, 3),
        ("a", {"model": "org/other"}, False, 3),
        ("b", {"model": "org/other"}, False, None),
        ("b", {"model": "org/other"}, True, 3),
        ("a", {"data_parallel_size": 6}, True, None),
    ],
)
def test_other_job_or_size_has_its_own_target(tmp_path, monkeypatch, host, changes, has_state_dir, expected):
    directories = {"runtime_dir": tmp_path, **({"state_dir": tmp_path} if has_state_dir else {})}
    monkeypatch.setattr("socket.gethostname", lambda: "a")
    save_target(load_settings({**directories, "data_parallel_size": 4}), 3)
    monkeypatch.setattr("socket.gethostname", lambda: host)
    assert load_target(load_settings({**directories, "data_parallel_size": 4, **changes})) == expected
