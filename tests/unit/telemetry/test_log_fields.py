"""Fields bound to a process appear in the log lines of all its threads."""

import threading
from collections.abc import Iterator

import pytest
import structlog

from elastic_daemon.telemetry import logs


@pytest.fixture
def journal(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", "journal")
    monkeypatch.setattr(logs, "_PROCESS_FIELDS", {})
    yield
    structlog.reset_defaults()


@pytest.mark.usefixtures("journal")
def test_process_fields_appear_in_all_threads(capsys: pytest.CaptureFixture[str]) -> None:
    log = structlog.get_logger("somewhere")
    logs.configure_logging("info")
    log.info("early")
    logs.bind_process_fields(rank=2)
    logs.bind_process_fields(epoch=5)
    logs.configure_logging("info")  # as a reload does
    thread = threading.Thread(target=log.info, args=("stored",), kwargs={"bytes": 7})
    thread.start()
    thread.join()
    log.info("fenced", epoch=6)
    assert capsys.readouterr().err.splitlines() == [
        "<6>early",
        "<6>stored rank=2 epoch=5 bytes=7",
        "<6>fenced rank=2 epoch=6",
    ]
