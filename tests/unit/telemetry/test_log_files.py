"""Log files from a logging configuration that cannot be opened."""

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
def isolated_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", "journal")
    monkeypatch.setattr("watchdog.system.output.redirect_to_relay", lambda _: None)
    monkeypatch.setattr(logging.FileHandler, "handle", logging.Handler.handle)  # so that the patch is undone
    monkeypatch.setattr(logging.FileHandler, "_open", logging.FileHandler._open)
    yield
    structlog.reset_defaults()


@pytest.mark.usefixtures("isolated_logging")
@pytest.mark.parametrize("kind", [logging.FileHandler, WatchedFileHandler])
def test_failed_reopen_drops_lines_and_warns_once(
    kind: type[logging.FileHandler], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    configure_logging()
    file = tmp_path / "logs" / "vllm.log"
    file.parent.mkdir()
    logger = logging.Logger("engine")
    with closing(kind(file)) as handler:
        logger.addHandler(handler)
        for _ in range(2):
            handler.close()  # as happens when uvicorn configures its logging
            shutil.rmtree(file.parent)
            logger.error("lost")
            logger.error("lost too")
            file.parent.mkdir()
            logger.error("written")
            assert file.read_text() == "written\n"
            (warning,) = capsys.readouterr().err.splitlines()
            assert "log_file_unwritable" in warning and str(file) in warning and "No such file" in warning


def test_stdout_and_stderr_work_as_log_files() -> None:
    program = """
import logging
from elastic_daemon.telemetry.logs import configure_logging
configure_logging()
for name in ("/dev/stdout", "/dev/stderr"):
    logging.basicConfig(filename=name, format="%(message)s", force=True)
    logging.error(name)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (result.stdout, result.stderr) == ("/dev/stdout\n", "/dev/stderr\n")
