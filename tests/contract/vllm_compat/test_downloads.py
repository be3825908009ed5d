"""A download continues while data arrives, and is retried when it stalls or fails."""

import json
import os
import signal
import time
from argparse import Namespace

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat import run_in_fork
from elastic_daemon.vllm_compat.checkpoint import download, partial_files
from elastic_daemon.vllm_compat.checkpoint.download import HubSource, download_with_retry
from elastic_daemon.vllm_compat.checkpoint.pinning import set_revision
from elastic_daemon.wire.zygote_messages import DownloadProgress

CHUNK = 8192


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setattr(run_in_fork, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(download, "DOWNLOAD_RETRY_DELAY_S", 0.0)
    monkeypatch.setattr(partial_files, "GROWTH_CHECK_S", 0.0)
    hub_source = HubSource("acme/model", "c0ffee", str(tmp_path))
    (hub_source.repo_dir / "blobs").mkdir(parents=True)
    (hub_source.repo_dir / "snapshots" / "c0ffee").mkdir(parents=True)
    return hub_source


def attempt(source):
    """Record an attempt and return its number."""
    with (source.repo_dir / "attempts").open("a") as attempts:
        attempts.write(f"{os.getpid()}\n")
    return len(attempts_of(source))


def attempts_of(source):
    return [int(pid) for pid in (source.repo_dir / "attempts").read_text().split()]


def test_slow_download_outlasts_the_timeout_and_reports_progress(source):
    snapshot = source.repo_dir / "snapshots" / "c0ffee"
    (snapshot / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 41 * CHUNK}}))
    (snapshot / "first.safetensors").write_bytes(os.urandom(CHUNK))
    (source.repo_dir / "blobs" / "left-over.incomplete").write_bytes(os.urandom(100 * CHUNK))
    (source.repo_dir.parent / ".locks").touch()  # keeps that file from being removed

    def slowly():
        with (source.repo_dir / "blobs" / "second.incomplete").open("wb", buffering=0) as file:
            for _ in range(40):
                file.write(os.urandom(CHUNK))
                time.sleep(0.06)
        return attempt(source)

    reports = []
    assert download_with_retry(source, slowly, 2.0, reports.append) == 1
    assert len(reports) > 1
    assert reports == [
        DownloadProgress("acme/model", done, 41 * CHUNK) for done in sorted({report.done_bytes for report in reports})
    ]
    assert CHUNK < reports[0].done_bytes < reports[-1].done_bytes <= 41 * CHUNK


def test_stalled_download_is_killed_in_every_attempt(source):
    def hang():
        attempt(source)
        signal.pause()

    with pytest.raises(StartError, match=r"acme/model .* 0\.7 s \(--start-timeout\)"):
        download_with_retry(source, hang, 0.7, pytest.fail)
    assert len(attempts_of(source)) == download.DOWNLOAD_ATTEMPTS
    assert not [pid for pid in attempts_of(source) if os.path.exists(f"/proc/{pid}")]


def test_error_and_crash_are_retried(source):
    def succeed_third_time():
        if (number := attempt(source)) == 1:
            raise ConnectionError("reset")
        if number == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return "there"

    assert download_with_retry(source, succeed_third_time, 60, pytest.fail) == "there"


def test_killed_attempts_leave_no_partial_file(source):
    def killed():
        assert not list(source.repo_dir.glob("blobs/*")), "the space is free before the next attempt"
        (source.repo_dir / "blobs" / f"etag.{attempt(source)}.incomplete").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    (source.repo_dir / "blobs" / "etag.earlier.incomplete").touch()
    with pytest.raises(StartError):
        download_with_retry(source, killed, 60, pytest.fail)
    assert len(attempts_of(source)) == download.DOWNLOAD_ATTEMPTS
    assert not list(source.repo_dir.glob("blobs/*"))


def test_persistent_error_is_reported_in_one_line(source):
    def full():
        raise OSError("No space left on device\nand more")

    with pytest.raises(StartError, match=r"models--acme--model: No space left on device$"):
        download_with_retry(source, full, 60, pytest.fail)


@pytest.mark.parametrize(
    ("given", "revision", "tokenizer_revision"),
    [
        ({}, "c0ffee", "c0ffee"),
        ({"revision": "v1", "tokenizer_revision": "v2"}, "c0ffee", "v2"),
        ({"tokenizer": "acme/other"}, "c0ffee", "main"),
        ({"tokenizer": "acme/other", "revision": "v1"}, "c0ffee", "v1"),
        ({"hf_config_path": "acme/other"}, None, None),
    ],
)
def test_commit_pins_only_the_models_repository(given, revision, tokenizer_revision):
    flags = dict.fromkeys(("revision", "tokenizer", "tokenizer_revision", "hf_config_path"))
    args = Namespace(model="acme/model", **flags | given)
    set_revision(args, "c0ffee")
    assert (args.revision, args.tokenizer_revision) == (revision, tokenizer_revision)
