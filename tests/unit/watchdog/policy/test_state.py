"""The state file, including crashes in the middle of a write."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from watchdog.errors import StateError
from watchdog.policy.state import STATE_FILE_NAME, StateStore
from watchdog.policy.verdict import Verdict, VerdictPolicy

pytestmark = pytest.mark.long

POLICY = VerdictPolicy()
TIMES = st.lists(st.floats(1e9, 2e9), max_size=5)


def test_round_trip(tmp_path: Path) -> None:
    state = StateStore.load(tmp_path / "new" / "directory")
    now = time.time()
    state.mark_seen("GPU-a", now)
    assert [state.add_failure("GPU-a", POLICY, now - age) for age in (20, 10, 0)] == [False, False, True]
    state.add_restart("GPU-b", now)
    state.set_verdict("GPU-a", Verdict.EXCLUDE)
    state.save()
    reloaded = StateStore.load(tmp_path / "new" / "directory")
    assert reloaded.get_record("GPU-a") == state.get_record("GPU-a")
    assert reloaded.get_record("GPU-a").history.quarantined == now
    assert not reloaded.dirty
    assert (tmp_path / "new" / "directory" / STATE_FILE_NAME).stat().st_mode & 0o777 == 0o600


@given(TIMES, TIMES, st.none() | st.floats(1e9, 2e9), st.floats(1e9, 2e9))
def test_release_clears_earlier_history(
    tmp_path_factory: pytest.TempPathFactory,
    failures: list[float],
    restarts: list[float],
    again: float | None,
    at: float,
) -> None:
    state = StateStore.load(tmp_path_factory.getbasetemp() / "release")
    for wall_time in failures:
        state.add_failure("GPU-r", VerdictPolicy(quarantine_failures=0), wall_time)
    for wall_time in restarts:
        state.add_restart("GPU-r", wall_time)
    state.release("GPU-r", at)
    history = state.get_record("GPU-r").history
    assert history.quarantined is None
    assert all(wall_time > at for wall_time in (*history.failures, *history.restarts))
    assert not state.release("GPU-r", at), "the same release twice"


@pytest.mark.parametrize(
    "contents", [b"", b"{", b"[]", b'{"version": 9, "gpus": {}}', b'{"version": 1, "gpus": {"a": 1}}', b"\xff"]
)
def test_corrupt_file_is_moved_aside(tmp_path: Path, contents: bytes) -> None:
    (tmp_path / STATE_FILE_NAME).write_bytes(contents)
    state = StateStore.load(tmp_path)
    assert state.gpus == ()
    aside = [path for path in tmp_path.iterdir() if ".corrupt-" in path.name]
    assert [path.read_bytes() for path in aside] == [contents]
    state.add_restart("GPU-a", time.time())
    state.save()
    assert StateStore.load(tmp_path).get_record("GPU-a").history.restarts


def test_immovable_corrupt_file_does_not_prevent_loading(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 7.0)
    (tmp_path / f"{STATE_FILE_NAME}.corrupt-7").mkdir()
    (tmp_path / STATE_FILE_NAME).write_bytes(b"{")
    assert StateStore.load(tmp_path).gpus == ()


def test_survives_kills_in_the_middle_of_writing(tmp_path: Path) -> None:
    """A process that saves in a loop is killed repeatedly. The file must stay valid and lose nothing."""
    program = (
        "import sys,time\nfrom pathlib import Path\nfrom watchdog.policy.state import StateStore\n"
        "state = StateStore.load(Path(sys.argv[1]))\nprint('go', flush=True)\n"
        "while True:\n"
        "    state.add_restart('GPU-a', time.time()); state.mark_seen('GPU-a', time.time()); state.save()\n"
    )
    known: tuple[float, ...] = ()
    for round_ in range(6):
        process = subprocess.Popen([sys.executable, "-c", program, str(tmp_path)], stdout=subprocess.PIPE)
        assert process.stdout is not None
        process.stdout.readline()
        while not (tmp_path / STATE_FILE_NAME).exists():
            time.sleep(0.001)  # wait for the very first save
        time.sleep(0.02 + 0.013 * round_)
        process.kill()
        process.wait()
        process.stdout.close()
        restarts = StateStore.load(tmp_path).get_record("GPU-a").history.restarts
        assert len(restarts) >= min(len(known), 100)
        known = restarts
    assert known
    assert not [path for path in tmp_path.iterdir() if ".corrupt-" in path.name]


def test_watchdogs_sharing_a_file_keep_each_others_records(tmp_path):
    now, first, second = time.time(), StateStore.load(tmp_path), StateStore.load(tmp_path)
    assert [first.add_failure("GPU-a", POLICY, now) for _ in range(3)][-1]
    first.save()
    second.mark_seen("GPU-b", now)
    second.save()
    third = StateStore.load(tmp_path)
    assert third.get_record("GPU-a") == first.get_record("GPU-a")
    first.release("GPU-a", now + 1)
    first.mark_seen("GPU-a", now)
    first.save()
    third.mark_seen("GPU-c", now)
    third.save()
    assert set(StateStore.load(tmp_path).gpus) == {"GPU-a", "GPU-b", "GPU-c"}
    assert StateStore.load(tmp_path).get_record("GPU-a").history.quarantined is None


def test_unusable_directory_raises(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateError, match="file"):
        StateStore.load(tmp_path / "file" / "below")
    state = StateStore.load(tmp_path)
    state.add_restart("GPU-a", 1.0)
    os.mkdir(tmp_path / f".{STATE_FILE_NAME}.{os.uname().nodename}.{os.getpid()}")
    with pytest.raises(StateError):
        state.save()
    assert state.dirty


def test_read_only_directory_is_still_loaded(tmp_path, monkeypatch):
    before = StateStore.load(tmp_path)
    before.add_failure("GPU-a", VerdictPolicy(quarantine_failures=1), time.time())
    before.save()
    monkeypatch.setattr(os, "access", lambda *_: False)  # root ignores file modes
    state = StateStore.load(tmp_path)
    assert state.get_record("GPU-a") == before.get_record("GPU-a")
    assert state.dirty, "a save is attempted, which reports the problem"


def test_initially_unreadable_file_is_merged_later(tmp_path):
    now, before = time.time(), StateStore.load(tmp_path / "away")
    before.add_failure("GPU-a", VerdictPolicy(quarantine_failures=1), now)
    before.save()
    (file := tmp_path / STATE_FILE_NAME).symlink_to(file)
    state = StateStore.load(tmp_path)
    state.add_failure("GPU-a", POLICY, now + 1)
    with pytest.raises(StateError):
        state.save()
    (tmp_path / "away" / STATE_FILE_NAME).replace(file)
    state.save()
    for history in (state.get_record("GPU-a").history, StateStore.load(tmp_path).get_record("GPU-a").history):
        assert (history.failures, history.quarantined) == ((now, now + 1), now)


def test_newer_format_is_never_overwritten(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 7.0)
    state, newer = StateStore.load(tmp_path), '{"version": 2}'
    (aside := tmp_path / f"{STATE_FILE_NAME}.corrupt-7").mkdir()
    (tmp_path / STATE_FILE_NAME).write_text(newer)
    with pytest.raises(StateError):
        state.save()
    aside.rmdir()
    state.save()
    assert aside.read_text() == newer
