"""Journal logging of both programs: native entries, with priority-prefixed lines as the fallback."""

import json
import logging
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.settings.schema import LOG_LEVELS
from tests.support.timing import SLACK_S
from watchdog.cli import main
from watchdog.system import logs
from watchdog.system.logs import MAX_FIELD_NAME_LEN, LogLevel, format_journal_line, send_to_journal

pytestmark = pytest.mark.long

PROGRAM = """
import sys
import watchdog.system.logs
watchdog.system.logs.JOURNAL_SOCKET = sys.argv[2]
if sys.argv[1] == "daemon":
    import structlog
    from elastic_daemon.telemetry.logs import configure_logging
    log = structlog.get_logger()
else:
    from watchdog.system.logs import configure_logging, log
configure_logging()
log.warning("rank_excluded", rank=2, gpu="GPU-1", reason="xid 79", seconds={"fence": 0.1})
"""
LINE = '<4>rank_excluded rank=2 gpu=GPU-1 reason="xid 79" seconds={"fence":0.1}\n'


Entry = dict[str, list[str]]


def parse_entry(datagram: bytes) -> Entry:
    """Parse a native journal datagram like journald. A field name may repeat."""
    fields: Entry = {}
    while datagram:
        line, _, datagram = datagram.partition(b"\n")
        name, equals, value = line.partition(b"=")
        if not equals:
            size, datagram = int.from_bytes(datagram[:8], "little"), datagram[8:]
            value, end, datagram = datagram[:size], datagram[size : size + 1], datagram[size + 1 :]
            assert (len(value), end) == (size, b"\n")
        assert re.fullmatch(rb"[A-Z][A-Z0-9_]*", name)
        assert len(name) <= MAX_FIELD_NAME_LEN
        fields.setdefault(name.decode(), []).append(value.decode())
    return fields


@contextmanager
def journald(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(path))
        receiver.settimeout(5)
        yield receiver


@pytest.fixture
def receiver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    monkeypatch.setattr(logs, "JOURNAL_SOCKET", str(tmp_path / "socket"))
    with journald(tmp_path / "socket") as listening:
        yield listening


def run_and_read_stderr(program: str, tmp_path: Path, journal: str | None) -> str:
    """Return the program's stderr, which is a file. `journal` is a template for JOURNAL_STREAM."""
    command = [sys.executable, "-c", PROGRAM, program, str(tmp_path / "socket")]
    environment = {name: value for name, value in os.environ.items() if name != "ELASTIC_LOG_FORMAT"}
    with (tmp_path / "stream").open("w+") as stream:
        stat = os.fstat(stream.fileno())
        if journal is not None:
            environment["JOURNAL_STREAM"] = journal.format(device=stat.st_dev, inode=stat.st_ino)
        subprocess.run(command, stderr=stream, env=environment, check=True, timeout=60)
        stream.seek(0)
        return stream.read()


@pytest.mark.parametrize("program", ["daemon", "watchdog"])
def test_event_becomes_one_entry_with_its_fields(program: str, tmp_path: Path) -> None:
    with journald(tmp_path / "socket") as listening:
        assert run_and_read_stderr(program, tmp_path, "{device}:{inode}") == "", "the event was also written to stderr"
        entry = parse_entry(listening.recv(65536))
    assert entry == {
        "MESSAGE": [LINE.removeprefix("<4>").rstrip("\n")],
        "PRIORITY": ["4"],
        "SYSLOG_IDENTIFIER": [f"elastic-{program}"],
        "ELASTIC_EVENT": ["rank_excluded"],
        "ELASTIC_RANK": ["2"],
        "ELASTIC_GPU": ["GPU-1"],
        "ELASTIC_REASON": ["xid 79"],
        "ELASTIC_SECONDS": ['{"fence":0.1}'],
    }


@pytest.mark.parametrize("program", ["daemon", "watchdog"])
def test_journal_format_on_redirected_stderr_writes_lines(program: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, program, str(tmp_path / "socket")]
    environment = {**os.environ, "ELASTIC_LOG_FORMAT": "journal"}
    with journald(tmp_path / "socket"):
        run = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60)
    assert run.stderr == LINE


NAMES = st.text(min_size=1, max_size=80)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters(exclude_categories=[])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(event=st.text(min_size=1), fields=st.dictionaries(NAMES, VALUES, max_size=8))
def test_any_event_arrives_unchanged(event: str, fields: dict[str, Any]) -> None:
    entry = parse_entry(send_and_receive(event, fields))
    assert entry["MESSAGE"] == [escaped(format_journal_line(event, "info", fields).removeprefix("<6>"))]
    assert entry["PRIORITY"] == ["6"]
    assert escaped(event) in entry["ELASTIC_EVENT"]
    values = [value for name, repeated in entry.items() if name.startswith("ELASTIC_") for value in repeated]
    assert len(values) == 1 + len(fields)
    assert {escaped(value) for value in fields.values() if isinstance(value, str)} <= set(values)


def escaped(text: str) -> str:
    """Escape lone surrogates."""
    return text.encode(errors="backslashreplace").decode()


def send_and_receive(event: str, fields: dict[str, Any]) -> bytes:
    name = f"\0elastic-journal-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening, pytest.MonkeyPatch.context() as patch:
        listening.bind(name)
        listening.settimeout(5)
        patch.setattr(logs, "JOURNAL_SOCKET", name)
        assert send_to_journal("test", event, "info", fields)
        return listening.recv(1 << 20)


def test_multiline_value_stays_one_field(receiver: socket.socket) -> None:
    assert send_to_journal("test", "failed", "error", {"exception": "one\nELASTIC_RANK=7\n"})
    entry = parse_entry(receiver.recv(65536))
    assert entry["ELASTIC_EXCEPTION"] == ["one\nELASTIC_RANK=7\n"]
    assert "ELASTIC_RANK" not in entry


@pytest.mark.usefixtures("receiver")
def test_oversized_entry_is_not_sent() -> None:
    assert not send_to_journal("test", "failed", "error", {"exception": "x" * (1 << 24)})


@pytest.mark.usefixtures("receiver")
def test_stalled_journal_does_not_block() -> None:
    started = time.monotonic()
    accepted = [send_to_journal("test", "event", "info", {"number": number}) for number in range(2000)]
    assert accepted[0] and not accepted[-1]
    assert time.monotonic() - started < SLACK_S


@pytest.mark.parametrize("program", ["daemon", "watchdog"])
def test_both_programs_fall_back_to_the_same_line(program: str, tmp_path: Path) -> None:
    assert run_and_read_stderr(program, tmp_path, "{device}:{inode}") == LINE


@pytest.mark.parametrize("program", ["daemon", "watchdog"])
@pytest.mark.parametrize("journal", [None, "{device}:1", "nonsense"])
def test_lines_are_json_outside_the_journal(program: str, journal: str | None, tmp_path: Path) -> None:
    """This includes a stderr that was the journal and has been redirected since."""
    assert json.loads(run_and_read_stderr(program, tmp_path, journal))["event"] == "rank_excluded"


@given(st.dictionaries(st.from_regex(r"[a-z_]+", fullmatch=True), st.text() | st.integers() | st.none() | st.floats()))
def test_line_stays_one_line(fields: dict[str, Any]) -> None:
    line = format_journal_line("event", "info", fields)
    assert line.startswith("<6>event")
    assert len(line.splitlines()) == 1


@pytest.mark.parametrize(("level", "priority"), [("debug", 7), ("info", 6), ("warning", 4), ("error", 3)])
def test_levels_become_priorities(level: str, priority: int) -> None:
    assert format_journal_line("event", level, {}) == f"<{priority}>event"


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("ELASTIC_LOG_LEVEL", "loud", "debug, info, warning, error or critical"),
        ("ELASTIC_LOG_LEVEL", "", "debug, info, warning, error or critical"),
        ("ELASTIC_LOG_FORMAT", "xml", "json, text or journal"),
    ],
)
def test_invalid_log_variable_exits_with_status_2(
    variable: str,
    value: str,
    expected: str,
    tmp_path: Path,
    clean_environment: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """systemd does not restart a service that exits with 2."""
    clean_environment.setenv(variable, value)
    with pytest.raises(SystemExit) as exit_info:
        main(["run", "--runtime-dir", str(tmp_path), "--state-dir", str(tmp_path)])
    assert exit_info.value.code == 2
    assert capsys.readouterr().err == f"elastic-watchdog: {variable}: expected {expected} (got {value!r})\n"


def test_watchdog_accepts_all_log_levels_of_the_daemon() -> None:
    """The daemon passes its level on to the watchdog."""
    levels = logging.getLevelNamesMapping()
    assert {name.lower() for name in LogLevel.__members__} == LOG_LEVELS
    assert all(levels[name] == level for name, level in LogLevel.__members__.items())
