"""A download goes on for as long as something arrives, and no longer."""

from __future__ import annotations

import json
import os
import signal
import time
from argparse import Namespace

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat import run_in_fork
from elastic_daemon.vllm_compat.checkpoint import download
from elastic_daemon.vllm_compat.checkpoint.download import HubSource, download_with_retry
from elastic_daemon.vllm_compat.checkpoint.identity import set_revision
from elastic_daemon.wire.zygote_messages import DownloadProgress

PIECE = 8192


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setattr(run_in_fork, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(download, "DOWNLOAD_RETRY_DELAY_S", 0.0)
    found = HubSource("acme/model", "c0ffee", str(tmp_path))
    (found.repo_dir / "blobs").mkdir(parents=True)
    (found.repo_dir / "snapshots" / "c0ffee").mkdir(parents=True)
    return found


def attempt(source):
    """Returns its number."""
    with (source.repo_dir / "attempts").open("a") as attempts:
        attempts.write(f"{os.getpid()}\n")
    return len(attempts_of(source))


def attempts_of(source):
    return [int(pid) for pid in (source.repo_dir / "attempts").read_text().split()]


def test_one_that_gets_on_outlasts_the_limit_and_tells_how_far_it_is(source):
    snapshot = source.repo_dir / "snapshots" / "c0ffee"
    (snapshot / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 41 * PIECE}}))
    (snapshot / "first.safetensors").write_bytes(os.urandom(PIECE))
    (source.repo_dir / "blobs" / "left-over.incomplete").write_bytes(os.urandom(100 * PIECE))

    def slowly():
        with (source.repo_dir / "blobs" / "second.incomplete").open("wb", buffering=0) as file:
            for _ in range(40):
                file.write(os.urandom(PIECE))
                time.sleep(0.06)
        return attempt(source)

    told = []
    assert download_with_retry(source, slowly, 2.0, told.append) == 1
    assert len(told) > 1
    assert told == [
        DownloadProgress("acme/model", done, 41 * PIECE) for done in sorted({news.done_bytes for news in told})
    ]
    assert PIECE < told[0].done_bytes < told[-1].done_bytes <= 41 * PIECE


def test_one_that_stands_still_is_ended_in_each_attempt(source):
    def hang():
        attempt(source)
        signal.pause()

    with pytest.raises(StartError, match=r"acme/model could not be downloaded to .*: nothing has arrived for 0\.7 s"):
        download_with_retry(source, hang, 0.7, pytest.fail)
    assert len(attempts_of(source)) == download.DOWNLOAD_ATTEMPTS
    assert not [pid for pid in attempts_of(source) if os.path.exists(f"/proc/{pid}")]


def test_an_error_and_a_death_are_tried_again(source):
    def at_last():
        if (number := attempt(source)) == 1:
            raise ConnectionError("reset")
        if number == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return "there"

    assert download_with_retry(source, at_last, 60, pytest.fail) == "there"


def test_an_error_that_stays_is_said_in_one_line(source):
    def full():
        raise OSError("No space left on device\nand more")

    with pytest.raises(StartError, match=r"models--acme--model: No space left on device$"):
        download_with_retry(source, full, 60, pytest.fail)


@pytest.mark.parametrize(
    ("given", "revision", "of_tokenizer"),
    [
        ({}, "c0ffee", "c0ffee"),
        ({"revision": "v1", "tokenizer_revision": "v2"}, "c0ffee", "v2"),
        ({"tokenizer": "acme/other"}, "c0ffee", "main"),
        ({"tokenizer": "acme/other", "revision": "v1"}, "c0ffee", "v1"),
        ({"hf_config_path": "acme/other"}, None, None),
    ],
)
def test_a_commit_is_of_the_model_alone(given, revision, of_tokenizer):
    flags = dict.fromkeys(("revision", "tokenizer", "tokenizer_revision", "hf_config_path"))
    args = Namespace(model="acme/model", **flags | given)
    set_revision(args, "c0ffee")
    assert (args.revision, args.tokenizer_revision) == (revision, of_tokenizer)
