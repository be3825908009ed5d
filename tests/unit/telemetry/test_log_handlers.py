"""Configured log handlers that stall or fail."""

import logging
import os
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar

import pytest
from structlog.testing import capture_logs

from elastic_daemon.telemetry.log_handlers import limit_handler_blocking

TIMEOUT_TARGET = "elastic_daemon.telemetry.log_handlers.WRITE_TIMEOUT_S"
REQUEST: ContextVar[str] = ContextVar("request", default="")

logger = logging.getLogger(__name__)


class Sink(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.name = "sink"
        self.lines: list[str] = []
        self.reading = threading.Event()
        self.reading.set()

    def emit(self, record: logging.LogRecord) -> None:
        self.reading.wait(10)
        if record.msg == "unwanted":
            raise ValueError("no such lines here")
        if record.msg == "outer":
            logger.error("inner")
        self.lines.append(record.getMessage() + REQUEST.get())


@pytest.fixture
def sink(monkeypatch: pytest.MonkeyPatch) -> Iterator[Sink]:
    monkeypatch.setattr(TIMEOUT_TARGET, 10)
    monkeypatch.setattr(logging, "raiseExceptions", True)  # importing nixl, as an earlier test may, turns it off
    monkeypatch.setattr(logger, "handlers", [sink := Sink()])
    monkeypatch.setattr(logger, "propagate", False)
    limit_handler_blocking()
    yield sink
    sink.reading.set()


def test_lines_are_dropped_while_a_handler_is_stalled(sink: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    sink.reading.clear()
    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(TIMEOUT_TARGET, 0)
        logger.error("late")
        logger.error("dropped")
    assert not sink.lines
    assert [(entry["event"], entry["handler"]) for entry in logs] == [("log_handler_stalled", "sink")]
    sink.reading.set()
    assert sink.handle.__self__._stalled_write.wait(10)
    logger.error("written")
    assert sink.lines == ["late", "written"]


def test_handler_sees_the_callers_context_and_may_log(sink: Sink) -> None:
    token = REQUEST.set(" of 7")
    logger.error("outer")
    REQUEST.reset(token)
    assert sink.lines == ["inner of 7", "outer of 7"]


def test_handler_error_drops_only_that_line(sink: Sink, capsys: pytest.CaptureFixture[str]) -> None:
    logger.error("unwanted")
    logger.error("written")
    assert sink.lines == ["written"]
    assert "no such lines here" in capsys.readouterr().err


def test_forked_child_writes_directly(sink: Sink, monkeypatch: pytest.MonkeyPatch) -> None:
    writers = []
    sink.addFilter(lambda _: writers.append(threading.current_thread()))
    monkeypatch.setattr(os, "getpid", os.getppid)
    logger.error("line")
    assert writers == [threading.current_thread()]


def test_default_handlers_get_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    vllm_handler, library_handler = logging.StreamHandler(sys.stdout), logging.NullHandler()
    vllm_handler.name = "console"
    monkeypatch.setattr(logger, "handlers", [vllm_handler, library_handler])
    limit_handler_blocking()
    assert [handler.handle.__self__ for handler in logger.handlers] == logger.handlers
