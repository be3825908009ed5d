"""The runtime directory has one owner, is cleaned after a crash, survives deletion, and keeps foreign files."""

import fcntl
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.node.runtime.directory import MAX_SOCKET_PATH_BYTES, RuntimeDir, http_socket_path
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.files import FALLBACK_HOME, SOCKET_NAMES

pytestmark = pytest.mark.long


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def names(path: Path) -> list[str]:
    return sorted(entry.name for entry in path.iterdir())


def initialized(path: Path) -> RuntimeDir:
    directory = RuntimeDir(path)
    try:
        directory.initialize()
    except StartError:
        directory.close()
        raise
    return directory


def listening(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()
    return listener


def test_files_are_private_and_removed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "a" / "run"
    directory = initialized(path)
    assert {mode(private) for private in (path, path / "scratch", path / "experts")} == {0o700}
    assert (path / "daemon.lock").read_text() == f"{os.getpid()}\n"
    for name in ("scratch/torch-12", "scratch/lifeline-3", "experts/0-1.expert", "experts/.rank-2-0.tmp"):
        (path / name).touch()
    (path / "scratch" / "lifeline-3-1").touch()  # a TP worker's
    with listening(path / "http.sock"):
        directory.close()
    assert names(path.parent) == []


def test_fallback_home_is_removed_without_following_links(tmp_path: Path) -> None:
    spare, mine = tmp_path / "scratch" / FALLBACK_HOME, tmp_path / "scratch" / "home"
    (mine / "notes").mkdir(parents=True)
    (spare / "leftover").mkdir(parents=True)
    directory = initialized(tmp_path)
    assert not spare.exists()
    (spare / ".triton").mkdir(parents=True)
    (spare / "link").symlink_to(mine)
    directory.close()
    assert (names(tmp_path / "scratch"), names(mine)) == (["home"], ["notes"])


def test_paths_survive_rename(tmp_path: Path) -> None:
    directory = initialized(tmp_path / "run")
    (tmp_path / "run").rename(tmp_path / "elsewhere")
    with listening(Path(directory.control_socket)):
        assert names(tmp_path / "elsewhere") == ["adapters", "control.sock", "daemon.lock", "experts", "scratch"]
    assert directory.zmq_addresses["input_address"] == f"ipc://{directory.stable_path}/input.sock"
    assert directory.http_socket == http_socket_path(directory.stable_path)
    directory.use_plain_path()
    assert directory.control_socket == str(tmp_path / "run" / "control.sock")
    directory.close()


def fill_with_user_files(path: Path) -> dict[str, int]:
    """Fill a directory with a user's files, under names that a daemon also uses. Return each path's mode."""
    for subdir in ("experts", "scratch", "state", "heartbeats"):
        (path / subdir).mkdir(parents=True, mode=0o755)
        (path / subdir / "mine").write_text("mine")
    (path / "experts" / "notes.expert").write_text("mine")
    (path / "scratch" / "torch-notes").write_text("mine")
    (path / "other.sock").write_text("mine")
    path.chmod(0o755)
    return {str(entry): mode(entry) for entry in (path, *path.rglob("*"))}


def test_foreign_files_and_modes_are_kept(tmp_path: Path) -> None:
    before = fill_with_user_files(tmp_path / "d")
    with listening(tmp_path / "d" / "live.sock"):
        directory = initialized(tmp_path / "d")
        (directory.experts_dir / "0-1.expert").touch()
        directory.close()
        (tmp_path / "d" / "live.sock").unlink()
    assert {str(entry): mode(entry) for entry in (tmp_path / "d", *(tmp_path / "d").rglob("*"))} == before
    assert (tmp_path / "d" / "experts" / "mine").read_text() == "mine"


@pytest.mark.parametrize("name", [*SOCKET_NAMES, "daemon.lock"])
def test_foreign_file_with_reserved_name_fails_startup(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("mine")
    with pytest.raises(StartError, match=f"{tmp_path / name} .*--runtime-dir"):
        initialized(tmp_path)
    assert (tmp_path / name).read_text() == "mine"


def test_live_socket_is_not_removed(tmp_path: Path) -> None:
    with listening(tmp_path / "http.sock"):
        directory = RuntimeDir(tmp_path)
        with pytest.raises(StartError, match=r"listens .*/http\.sock.*--runtime-dir"):
            directory.initialize()
        assert (tmp_path / "http.sock").exists()


def test_close_before_initialize_keeps_contents(tmp_path: Path) -> None:
    create_leftovers(tmp_path)
    left = names(tmp_path)
    RuntimeDir(tmp_path).close()
    assert set(names(tmp_path)) >= set(left) - {"daemon.lock", "control.sock", "experts", "scratch"}
    RuntimeDir(tmp_path / "new").close()
    assert not (tmp_path / "new").exists()


def test_world_writable_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d").chmod(0o777)
    with pytest.raises(StartError, match=r"chmod o-w.*--runtime-dir"):
        RuntimeDir(tmp_path / "d")
    (tmp_path / "d").chmod(0o1777)
    RuntimeDir(tmp_path / "d").close()


def test_second_daemon_error_names_owner(tmp_path: Path) -> None:
    first = initialized(tmp_path)
    with pytest.raises(StartError, match=rf"pid {os.getpid()}\).*--runtime-dir"):
        RuntimeDir(tmp_path)
    assert names(tmp_path) == ["adapters", "daemon.lock", "experts", "scratch"]
    first.close()
    RuntimeDir(tmp_path).close()


def create_leftovers(path: Path) -> None:
    """Create the leftovers of a daemon that was killed with SIGKILL."""
    code = (
        "import os, sys, pathlib, signal, socket; from elastic_daemon.node.runtime.directory import RuntimeDir\n"
        "d = RuntimeDir(pathlib.Path(sys.argv[1])); d.initialize(); (d.scratch / 'torch-1').touch()\n"
        "(d.experts_dir / '0-1.expert').touch(); socket.socket(socket.AF_UNIX).bind(d.control_socket)\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    result = subprocess.run([sys.executable, "-c", code, str(path)], check=False)
    assert result.returncode == -signal.SIGKILL
    assert (path / "scratch" / "torch-1").exists() and (path / "experts" / "0-1.expert").exists()


def test_killed_daemon_leftovers_are_cleared(tmp_path: Path) -> None:
    create_leftovers(tmp_path)
    (tmp_path / "keep.txt").touch()
    directory = initialized(tmp_path)
    assert (names(directory.scratch), names(directory.experts_dir)) == (["fence"], [])
    assert names(tmp_path) == ["adapters", "daemon.lock", "experts", "keep.txt", "scratch"]
    directory.close()
    assert names(tmp_path) == ["keep.txt"]


def test_path_is_a_file(tmp_path: Path) -> None:
    path = tmp_path / "run"
    path.touch()
    with pytest.raises(StartError, match=f"{path} .*Not a directory"):
        RuntimeDir(path)


def test_single_owner_when_start_races_with_close(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "keep").touch()
    first = RuntimeDir(tmp_path)
    lock = fcntl.flock

    def lock_after_close(file: Any, operation: int) -> None:
        monkeypatch.setattr(fcntl, "flock", lock)
        first.close()
        lock(file, operation)

    monkeypatch.setattr(fcntl, "flock", lock_after_close)
    second = RuntimeDir(tmp_path)
    try:
        with pytest.raises(StartError):
            RuntimeDir(tmp_path).close()
    finally:
        second.close()


def test_path_too_long_for_sockets(socket_dir: Path) -> None:
    spare = MAX_SOCKET_PATH_BYTES - len(f"{socket_dir}/") - len("/control.sock")
    with pytest.raises(StartError, match=r" 1 bytes .*--runtime-dir"):
        RuntimeDir(socket_dir / ("x" * (spare + 1)))
    assert list(socket_dir.iterdir()) == []
    directory = initialized(socket_dir / ("x" * spare))
    for name in SOCKET_NAMES:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(directory.path / name))
    directory.close()


def probe(path: str, fence: Path) -> str:
    """Connect to the socket from a new process, and return the fence epoch that it reads, or its error."""
    code = (
        "import socket, sys, pathlib; from elastic_daemon.node.runtime.fence_word import FenceWord\n"
        "s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); print(FenceWord(pathlib.Path(sys.argv[2])).epoch)"
    )
    result = subprocess.run([sys.executable, "-c", code, path, str(fence)], check=False, capture_output=True, text=True)
    return result.stdout.strip() or result.stderr


@pytest.mark.parametrize("loss", ["removed", "emptied", "moved", "replaced"])
def test_lost_directory_is_restored(tmp_path: Path, loss: str) -> None:
    path = tmp_path / "run"
    directory = RuntimeDir(path)
    fence = directory.initialize()
    with listening(Path(directory.control_socket)), listening(Path(directory.http_socket)):
        assert not directory.check()
        match loss:
            case "emptied":
                for entry in path.iterdir():
                    shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            case "moved":
                path.rename(tmp_path / "old")
            case _:
                shutil.rmtree(path)
        if loss == "replaced":
            path.mkdir()
            (path / "foreign").touch()
        gone = loss != "emptied"
        assert directory.check() is gone
        assert directory.check() is False, "missing files are restored only on the second check"
        assert (directory.error, directory.check()) == (None, False)
        fence.fence(7)
        assert probe(directory.control_socket, directory.fence_word) == "7"
        assert probe(str(path / "http.sock"), path / "scratch" / "fence") == "7", "operators find it too"
        assert (path / "daemon.lock").read_text() == f"{os.getpid()}\n"
        with pytest.raises(StartError, match=f"pid {os.getpid()}"):
            RuntimeDir(path)
    directory.close()
    assert {name for root, _, files in os.walk(tmp_path) for name in files} == ({"foreign"} if path.exists() else set())


def test_falls_back_while_another_daemon_has_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    (tmp_path / "tmp").mkdir()
    path = tmp_path / "run"
    old = initialized(path)
    with listening(Path(old.control_socket)):
        old.check()
        shutil.rmtree(path)
        new = initialized(path)
        (new.experts_dir / "0-1.expert").touch()
        assert old.check()
        assert old.error is not None and f"pid {os.getpid()}" in old.error
        assert f"--runtime-dir {tmp_path}/tmp/elastic-daemon-" in old.error
        assert probe(old.control_socket, old.fence_word) == "0"
        before = names(path), names(path / "experts")
        assert not old.check()
        assert (
            (names(path), names(path / "experts"))
            == before
            == (["adapters", "daemon.lock", "experts", "scratch"], ["0-1.expert"])
        )
        new.close()
        assert old.check(), "the path is free again"
        assert old.error is None
        assert probe(str(path / "control.sock"), path / "scratch" / "fence") == "0"
        assert names(tmp_path / "tmp") == []
    old.close()
    assert not path.exists()


def test_close_keeps_files_of_new_owner(tmp_path: Path) -> None:
    path = tmp_path / "run"
    old = initialized(path)
    shutil.rmtree(path)
    (path / "experts").mkdir(parents=True)
    for name in ("daemon.lock", "http.sock", "experts/0-1.expert"):
        (path / name).touch()
    old.close()
    assert names(path) == ["daemon.lock", "experts", "http.sock"]
    assert names(path / "experts") == ["0-1.expert"]


def test_directory_is_locked_against_tmpfiles(tmp_path: Path) -> None:
    """systemd-tmpfiles skips a directory that it cannot lock."""
    directory = RuntimeDir(tmp_path)
    fd = os.open(tmp_path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    directory.close()
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(fd)


def test_fence_word_is_shared_across_relocation(tmp_path: Path) -> None:
    directory = RuntimeDir(tmp_path / "run")
    fence = directory.initialize()
    before = FenceWord(directory.fence_word)
    directory.check()
    shutil.rmtree(tmp_path / "run")
    directory.check()
    after = FenceWord(directory.fence_word)
    fence.fence(3)
    assert (before.epoch, after.epoch) == (3, 3)
    directory.close()


def held_in(path: Path) -> set[str]:
    """Return the sockets in `path` that this process has open."""
    targets = [os.path.realpath(fd) for fd in Path("/proc/self/fd").iterdir()]
    return {name for name in SOCKET_NAMES if any(target.startswith(str(path / name)) for target in targets)}


def fake_inodes(monkeypatch: pytest.MonkeyPatch, total: int, free: int) -> None:
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))


@pytest.mark.parametrize(
    ("total", "free", "held"),
    [(100, 0, {"input.sock"}), (100, 50, {"input.sock", "output.sock"}), (0, 0, {"input.sock", "output.sock"})],
)
def test_dead_socket_is_released_without_free_inodes(
    socket_dir: Path, monkeypatch: pytest.MonkeyPatch, total: int, free: int, held: set[str]
) -> None:
    directory = initialized(socket_dir)
    fake_inodes(monkeypatch, total, free)
    with listening(socket_dir / "input.sock"):
        with listening(socket_dir / "output.sock"):
            directory.check()
            assert held_in(socket_dir) == {"input.sock", "output.sock"}
        directory.check()
        assert held_in(socket_dir) == held
    directory.close()


def test_symlinked_socket_stays_pinned_without_free_inodes(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No process could bind in place of a dangling symlink."""
    path = socket_dir / "run"
    directory = initialized(path)
    with listening(path / "control.sock"):
        directory.check()
        shutil.rmtree(path)
        directory.check()
    fake_inodes(monkeypatch, 100, 0)
    directory.release_stale_sockets()
    assert (path / "control.sock").is_socket()
    directory.close()


def test_temp_dir_falls_back_to_the_runtime_directory(socket_dir, monkeypatch):
    monkeypatch.setenv("TMPDIR", "/read-only")
    monkeypatch.setattr("tempfile.gettempdir", Mock(side_effect=FileNotFoundError))
    runtime = RuntimeDir(socket_dir / "run")
    runtime.initialize()
    temp_dir = Path(os.environ["TMPDIR"])
    assert temp_dir.is_dir() and temp_dir.is_relative_to(runtime.path)
    shutil.rmtree(runtime.path)
    runtime.check()
    (temp_dir / "file of a killed rank").touch()
    runtime.close()
    assert not runtime.path.exists()
