"""Ranks that would write the same directory of the compile cache take turns."""

import threading

import pytest

from elastic_daemon.rank.worker import compile_lock as module
from elastic_daemon.rank.worker.compile_lock import compile_lock

pytestmark = pytest.mark.contract


def test_second_rank_waits_and_reports_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PROGRESS_INTERVAL_S", 0.01)
    waiting, order = threading.Event(), []

    def compile_second():
        with compile_lock(tmp_path, "model", 0, waiting.set):
            order.append("second")

    second = threading.Thread(target=compile_second)
    with compile_lock(tmp_path, "model", 0, pytest.fail):
        second.start()
        assert waiting.wait(30)
        with compile_lock(tmp_path, "model", 1, pytest.fail), compile_lock(tmp_path, "other", 0, pytest.fail):
            order.append("first")
    second.join()
    assert order == ["first", "second"]


def test_hung_holder_delays_a_start_for_a_limited_time(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PROGRESS_INTERVAL_S", 0.01)
    monkeypatch.setattr(module, "MAX_COMPILE_TIME_S", 0.5)
    reports = []
    with compile_lock(tmp_path, "model", 0, pytest.fail), compile_lock(tmp_path, "model", 0, lambda: reports.append(1)):
        assert reports


def test_unwritable_cache_needs_no_lock(tmp_path):
    (root := tmp_path / "file").touch()
    with compile_lock(root, "model", 0, pytest.fail):
        assert root.is_file()
