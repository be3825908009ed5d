"""Barred GPUs survive a daemon restart, and no content of their state file prevents startup."""

import asyncio
import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.state.writer import StateWriter
from elastic_daemon.node.runtime.state_files import BARRED_FILE_NAME, load_barred, load_target, save_barred, save_target
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import load_settings

pytestmark = pytest.mark.usefixtures("clean_environment")

BARRED = {"GPU-a": "rank 2 did not start on it in 3 attempts, the last: signal 9", "GPU-b": "neither did rank 1"}


@pytest.fixture
def state(tmp_path: Path) -> Path:
    return tmp_path / "state"


def settings_with(state: Path) -> Settings:
    return load_settings({"state_dir": state})


def test_round_trip(state: Path) -> None:
    assert load_barred(settings_with(state)) == {}
    for barred in (BARRED, {}):
        save_barred(settings_with(state), barred)
        assert load_barred(settings_with(state)) == barred
    assert (state.stat().st_mode & 0o777, (state / BARRED_FILE_NAME).stat().st_mode & 0o777) == (0o700, 0o600)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "null",
        "{}",
        '{"version": 2, "barred": {}}',
        '{"version": 1}',
        '{"version": 1, "barred": ["GPU-a"]}',
        '{"version": 1, "barred": {"GPU-a": null}}',
        '{"version": 1, "barred": {"GPU-a": ""}}',
        '{"version": 1, "barred": {"": "why"}}',
    ],
)
def test_corrupt_file_is_moved_aside(state: Path, text: str) -> None:
    state.mkdir()
    (state / BARRED_FILE_NAME).write_text(text)
    with capture_logs() as logs:
        assert load_barred(settings_with(state)) == {}
    [record] = logs
    assert (record["event"], record["log_level"]) == ("barred_gpus_corrupt", "warning")
    [aside] = state.iterdir()
    assert (str(aside), aside.read_text()) == (record["moved_to"], text)


def test_truncated_file_is_moved_aside(state: Path) -> None:
    save_barred(settings_with(state), BARRED)
    content = (state / BARRED_FILE_NAME).read_bytes()
    for length in range(len(content)):
        (state / BARRED_FILE_NAME).write_bytes(content[:length])
        assert load_barred(settings_with(state)) == {}
        assert not (state / BARRED_FILE_NAME).exists()


def test_failed_write_keeps_old_file(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_barred(settings_with(state), BARRED)

    def fail_replace(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.replace", fail_replace)
    with pytest.raises(OSError, match="No space"):
        save_barred(settings_with(state), {})
    assert [path.name for path in state.iterdir()] == [BARRED_FILE_NAME]
    assert load_barred(settings_with(state)) == BARRED


texts = st.text(st.characters(exclude_categories=["Cs"]), min_size=1)


@given(st.dictionaries(texts, texts))
@settings(max_examples=30, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_any_text_round_trips(tmp_path_factory: pytest.TempPathFactory, barred: dict[str, str]) -> None:
    directory = tmp_path_factory.mktemp("state")
    save_barred(settings_with(directory), barred)
    assert load_barred(settings_with(directory)) == barred


async def test_last_write_wins_beside_target(state: Path) -> None:
    writer = StateWriter(settings_with(state))
    actions: list[p.StoreBarred | p.StoreTarget]
    actions = [*(p.StoreBarred({f"GPU-{number}": "why"}) for number in range(9)), p.StoreTarget(3)]
    await asyncio.gather(*(writer.store(action) for action in actions))
    assert load_barred(settings_with(state)) == {"GPU-8": "why"}
    assert load_target(settings_with(state)) == 3
    assert json.loads((state / BARRED_FILE_NAME).read_text())["version"] == 1


async def test_disk_error_is_only_logged(state: Path) -> None:
    state.write_text("a file where the directory should be")
    with capture_logs() as logs:
        await StateWriter(settings_with(state)).store(p.StoreBarred(BARRED))
    assert [(record["event"], record["log_level"]) for record in logs] == [("barred_gpus_not_stored", "error")]


def test_corrupt_barred_file_does_not_affect_target(state: Path) -> None:
    save_target(settings_with(state), 3)
    (state / BARRED_FILE_NAME).write_text("{")
    assert (load_barred(settings_with(state)), load_target(settings_with(state))) == ({}, 3)
