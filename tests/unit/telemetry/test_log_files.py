"""Files that a logging configuration names, and that cannot be opened."""

from __future__ import annotations

import logging
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from logging.handlers import WatchedFileHandler
from pathlib import Path

import pytest
import structlog

from elastic_daemon.telemetry.logs import configure_logging


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", "journal")
    monkeypatch.setattr("watchdog.system.output.redirect_to_relay", lambda _: None)
    monkeypatch.setattr(logging.FileHandler, "handle", logging.Handler.handle)  # to have it undone
    monkeypatch.setattr(logging.FileHandler, "_open", logging.FileHandler._open)
    yield
    structlog.reset_defaults()


@pytest.mark.usefixtures("started")
@pytest.mark.parametrize("kind", [logging.FileHandler, WatchedFileHandler])
def test_a_file_that_cannot_be_opened_again_costs_its_lines_alone(
    kind: type[logging.FileHandler], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    configure_logging()
    file = tmp_path / "logs" / "vllm.log"
    file.parent.mkdir()
    logger = logging.Logger("engine")
    with closing(kind(file)) as handler:
        logger.addHandler(handler)
        for _ in range(2):
            handler.close()  # as uvicorn has it done, when it configures its own log
            shutil.rmtree(file.parent)
            logger.error("lost")
            logger.error("lost too")
            file.parent.mkdir()
            logger.error("written")
            assert file.read_text() == "written\n"
            (said,) = capsys.readouterr().err.splitlines()
            assert "log_file_unwritable" in said and str(file) in said and "No such file" in said


def test_standard_output_and_error_may_be_named_as_files() -> None:
    program = """
import logging
from elastic_daemon.telemetry.logs import configure_logging
configure_logging()
for name in ("/dev/stdout", "/dev/stderr"):
    logging.basicConfig(filename=name, format="%(message)s", force=True)
    logging.error(name)
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (ran.stdout, ran.stderr) == ("/dev/stdout\n", "/dev/stderr\n")
