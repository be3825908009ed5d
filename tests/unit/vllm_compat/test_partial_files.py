"""Partial files of killed downloads are removed, and those of running downloads are kept."""

import pytest
from filelock import FileLock

from elastic_daemon.vllm_compat.checkpoint import partial_files
from elastic_daemon.vllm_compat.checkpoint.partial_files import remove_abandoned_files


@pytest.fixture
def repo_dir(tmp_path, monkeypatch):
    monkeypatch.setattr(partial_files, "GROWTH_CHECK_S", 0.0)
    (blobs := tmp_path / "models--acme--model" / "blobs").mkdir(parents=True)
    for name in ("done", "dead.0a1b2c3d.incomplete", "older.incomplete", "busy.4e5f6a7b.incomplete"):
        (blobs / name).write_bytes(b"weights")
    return blobs.parent


def left_after_cleanup(repo_dir):
    remove_abandoned_files(repo_dir)
    return sorted(path.name.partition(".")[0] for path in (repo_dir / "blobs").iterdir())


def test_abandoned_files_are_removed(repo_dir):
    assert left_after_cleanup(repo_dir) == ["done"]


def test_locked_file_is_kept(repo_dir):
    with FileLock(repo_dir.parent / ".locks" / repo_dir.name / "busy.lock"):
        assert left_after_cleanup(repo_dir) == ["busy", "done"]


def test_open_file_is_kept(repo_dir):
    with (repo_dir / "blobs" / "busy.4e5f6a7b.incomplete").open("ab"):
        assert left_after_cleanup(repo_dir) == ["busy", "done"]


def test_growing_file_is_kept(repo_dir, monkeypatch):
    """Its writer is on another node, and the file system does not share locks."""
    busy = repo_dir / "blobs" / "busy.4e5f6a7b.incomplete"
    monkeypatch.setattr(partial_files.time, "sleep", lambda _: busy.write_bytes(b"more weights"))
    assert left_after_cleanup(repo_dir) == ["busy", "done"]


def test_nothing_is_removed_if_locks_cannot_be_taken(repo_dir):
    (repo_dir.parent / ".locks").touch()
    assert left_after_cleanup(repo_dir) == ["busy", "dead", "done", "older"]
