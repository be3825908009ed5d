"""Text in a library's log record cannot control a terminal or begin a line of its own."""

import io
import logging

import pytest

from elastic_daemon.telemetry.log_escaping import MAX_ESCAPED_CHARS, TABLE_LOGGERS, escape_log_records

TEXT = "a\x1b[31mRED\x9b\r\nERROR forged\u2028"
ESCAPED = r"a\u001b[31mRED\u009b\r\nERROR forged\u2028"


@pytest.fixture
def make_logger():
    factory = logging.getLogRecordFactory()
    escape_log_records()

    def make(name="library"):
        logger = logging.Logger(name)
        logger.addHandler(logging.StreamHandler(stream := io.StringIO()))
        return logger, stream

    yield make
    logging.setLogRecordFactory(factory)


@pytest.mark.parametrize("args", [("%s", TEXT), (TEXT,), ("%(id)s", {"id": TEXT}), ("%s", ValueError(TEXT))])
def test_message_is_escaped(make_logger, args):
    logger, stream = make_logger()
    logger.error(*args)
    assert stream.getvalue() == f"{ESCAPED}\n"


def test_percent_sign_is_not_formatted_twice(make_logger):
    logger, stream = make_logger()
    logger.error("%s", "%s\n%d")
    assert stream.getvalue() == "%s\\n%d\n"


@pytest.mark.parametrize("link", ["cause", "context", "group"])
def test_traceback_keeps_its_frames(make_logger, link):
    logger, stream = make_logger()
    try:
        try:
            raise ValueError(TEXT)
        except ValueError as error:
            if link == "context":
                raise RuntimeError("outer")  # noqa: B904
            if link == "group":
                raise ExceptionGroup("outer", [error]) from None
            raise RuntimeError("outer") from error
    except Exception:
        logger.exception("failed")
    lines = stream.getvalue().splitlines()
    assert all(line.isprintable() and not line.startswith("ERROR") for line in lines)
    assert sum(__file__ in line for line in lines) == 2 and "RED" in stream.getvalue()


def test_long_text_is_cut_off(make_logger):
    logger, stream = make_logger()
    text = "\x1b" * 10 * MAX_ESCAPED_CHARS
    logger.error("%s", text, exc_info=ValueError(text))
    assert stream.getvalue().count("u001b") <= 2 * MAX_ESCAPED_CHARS


def test_tables_keep_their_lines(make_logger):
    logger, stream = make_logger(min(TABLE_LOGGERS))
    logger.error("%s", "a | b\n1 | 2")
    assert stream.getvalue() == "a | b\n1 | 2\n"


def test_wrong_arguments_do_not_raise(make_logger, capsys, monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", True)  # Importing nixl, as an earlier test may, turns it off.
    logger, stream = make_logger()
    logger.error("%d", "text")
    assert not stream.getvalue() and "TypeError" in capsys.readouterr().err
