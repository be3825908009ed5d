"""Whoever reads a log may leave, stand still, or be a disk that is full: nobody who writes it notices."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.lib.process_stats import children
from tests.support import proc
from tests.support.timing import SLACK_S
from watchdog.log_relay import MAX_LINE_BYTES, LineAssembler, LogWriter

pytestmark = pytest.mark.long

PROGRAM = """
import ctypes, fcntl, json, os, subprocess, sys, termios, time
from watchdog.system.logs import configure_logging, log
configure_logging()
print("", file=sys.stderr)
while fcntl.ioctl(2, termios.TIOCOUTQ, bytes(4)) != bytes(4) and "JOURNAL_STREAM" not in os.environ:
    time.sleep(0.01)  # until the relay reads
worst = 0.0
def timed(act):
    global worst
    began = time.monotonic()
    act()
    worst = max(worst, time.monotonic() - began)
def flood(lines):
    for number in range(lines):
        timed(lambda: log.info("flood", number=number, text="x" * 900))
{body}
open(sys.argv[1], "w").write(str(worst))
"""

FLOOD = 6000
"""Lines of nearly a kilobyte: more than relay, kernel and pipe keep together."""

EVERYBODY = f"""
flood({FLOOD})
timed(lambda: print("from Python"))
libc = ctypes.CDLL(None)
timed(lambda: (libc.puts(b"from C"), libc.fflush(None)))
timed(lambda: subprocess.run(["sh", "-c", "echo from a child >&2"], check=False))
"""


@contextmanager
def program(body: str, result: Path, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ELASTIC_", "JOURNAL"))}
    command = [sys.executable, "-c", PROGRAM.replace("{body}", body), str(result)]
    with subprocess.Popen(command, env={**environment, **streams.pop("env", {})}, **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def assert_nobody_waited(process: subprocess.Popen[bytes], result: Path) -> None:
    assert process.wait(60) == 0
    assert float(result.read_text()) < SLACK_S


def log_in(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def test_a_disk_that_is_full(tmp_path: Path) -> None:
    with open("/dev/full", "wb") as full, program(EVERYBODY, tmp_path / "worst", stdout=full, stderr=full) as process:
        assert_nobody_waited(process, tmp_path / "worst")


def test_a_reader_that_leaves(tmp_path: Path) -> None:
    """`elastic-daemon serve 2>&1 | tee log`, and tee ends."""
    reading, writing = os.pipe()
    with program(EVERYBODY, tmp_path / "worst", stdout=writing, stderr=writing) as process:
        os.close(writing)
        assert os.read(reading, 10)
        os.close(reading)
        assert_nobody_waited(process, tmp_path / "worst")


def test_a_reader_that_stands_still_and_one_that_goes_on(tmp_path: Path) -> None:
    """The log says where lines are missing, how many, and why."""
    reading, writing = os.pipe()
    go_on = tmp_path / "go on"
    body = f"""{EVERYBODY}
open({str(tmp_path / "full")!r}, "w").close()
while not os.path.exists({str(go_on)!r}): time.sleep(0.01)
log.info("again")
"""
    with program(body, tmp_path / "worst", stdout=writing, stderr=writing) as process:
        os.close(writing)
        wait_until((tmp_path / "full").exists)
        with open(reading, encoding="utf-8") as log:
            first = log.read(3 << 20)  # until there is room in the relay, too
            go_on.touch()
            text = first + log.read()
        assert_nobody_waited(process, tmp_path / "worst")
    events = log_in(text)
    lost = [one for one in events if one["event"] == "log_lines_lost"]
    assert {one["reason"] for one in lost} == {"nobody reads the log"}
    beside = len(re.findall("^from (?:Python|C|a child)$", text, re.MULTILINE))
    told = sum(one["event"] == "flood" for one in events) + beside
    assert told + sum(one["count"] for one in lost) == FLOOD + 3
    assert lost[0]["level"] == "warning"
    assert events[-1]["event"] == "again"


def test_a_disk_that_has_room_again(tmp_path: Path) -> None:
    """Nothing is lost, also not the line in whose middle the disk was full."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk], capture_output=True, check=False
    )
    if mounted.returncode:
        pytest.skip("no right to mount a small disk")
    try:
        (disk / "ballast").write_bytes(b"x" * 32768)
        body = f"flood(40)\nos.unlink({str(disk / 'ballast')!r})\nflood(5)"
        with (disk / "log").open("w") as log, program(body, tmp_path / "worst", stderr=log) as process:
            assert_nobody_waited(process, tmp_path / "worst")
        numbers = [one["number"] for one in log_in((disk / "log").read_text())]
        assert numbers == [*range(40), *range(5)]
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_lines_of_many_processes_stay_whole(tmp_path: Path) -> None:
    """Also those that take several writes, and those that no pipe takes in one piece."""
    body = """
children = []
for child in range(5):
    if (pid := os.fork()) == 0:
        for number in range(300):
            log.info("long" if number % 100 == 0 else "short", text="x" * (200_000 if number % 100 == 0 else 10))
            for part in (b"a ", b"line ", b"in ", b"parts\\n"):
                os.write(2, part)
        os._exit(0)
    children.append(pid)
for pid in children: os.waitpid(pid, 0)
"""
    with (tmp_path / "log").open("w") as log, program(body, tmp_path / "worst", stderr=log) as process:
        assert process.wait(60) == 0
    lines = (tmp_path / "log").read_text().splitlines()[1:]
    assert lines.count("a line in parts") == 1500
    events = [json.loads(line) for line in lines if line != "a line in parts"]
    assert [sum(one["event"] == kind for one in events) for kind in ("long", "short")] == [15, 1485]


def test_children_share_one_relay_which_ends_with_them(tmp_path: Path) -> None:
    body = """
code = "from watchdog.system.logs import configure_logging, log; configure_logging(); log.info('child')"
subprocess.run([sys.executable, "-c", code], check=True)
log.info("children", pids=open(f"/proc/self/task/{os.getpid()}/children").read().split())
"""
    with (tmp_path / "log").open("w") as log, program(body, tmp_path / "worst", stdout=log, stderr=log) as process:
        assert process.wait(60) == 0
    child, children = log_in((tmp_path / "log").read_text())
    assert (child["event"], children["event"]) == ("child", "children")
    assert len(children["pids"]) == 1
    assert not proc.alive([int(pid) for pid in children["pids"]])


def test_the_last_words_of_a_crash_arrive(tmp_path: Path) -> None:
    body = "import faulthandler; faulthandler.enable(); log.info('before'); ctypes.string_at(0)"
    with (tmp_path / "log").open("w") as log, program(body, tmp_path / "worst", stderr=log) as process:
        assert process.wait(60) == -signal.SIGSEGV
        wait_until(lambda: "string_at" in (tmp_path / "log").read_text())
    assert "Segmentation fault" in (tmp_path / "log").read_text()


def test_a_relay_that_is_killed_is_replaced(tmp_path: Path) -> None:
    """And what is written meanwhile is not lost."""
    body = """
import signal, watchdog.system.output
watchdog.system.output.RELAY_RESTART_INTERVAL_S = 0.0
log.info("before")
while b"before" not in open(sys.argv[2], "rb").read(): time.sleep(0.01)
[relay] = open(f"/proc/self/task/{os.getpid()}/children").read().split()
os.kill(int(relay), signal.SIGKILL)
log.info("meanwhile")
time.sleep(0.1)
log.info("after")
"""
    command = [sys.executable, "-c", PROGRAM.replace("{body}", body), str(tmp_path / "worst"), str(tmp_path / "log")]
    with (tmp_path / "log").open("w") as log:
        subprocess.run(command, stderr=log, check=True, timeout=60)
    assert [one["event"] for one in log_in((tmp_path / "log").read_text())] == ["before", "meanwhile", "after"]


def test_descriptors_that_were_closed_are_nobody_elses(tmp_path: Path) -> None:
    """`elastic-daemon serve >&- 2>&-`: a library that writes there must not hit the next file that was opened."""
    code = """
import ctypes, os, sys
from watchdog.system.logs import configure_logging, log
configure_logging()
log.info("nowhere")
with open(sys.argv[1], "w") as file:
    ctypes.CDLL(None).write(1, b"x", 1)
    file.write(f"{file.fileno() > 2} {sys.stderr.isatty()}")
"""
    shell = f"exec {sys.executable} -c '{code}' {tmp_path / 'file'} <&- >&- 2>&-"
    assert subprocess.run(["sh", "-c", shell], check=False, timeout=60).returncode == 0
    assert (tmp_path / "file").read_text() == "True False"


def test_a_terminal_gets_text(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    body = "log.info('hello'); print(sys.stdout.isatty(), sys.stderr.isatty())"
    with program(body, tmp_path / "worst", stdout=theirs, stderr=theirs) as process:
        assert process.wait(60) == 0
        shown = os.read(ours, 4096).decode()
    assert re.search(r"^\r\n\S+Z \[info +\] hello +\r\nTrue True\r\n$", shown), shown


def test_a_journal_that_stands_still_and_goes_on(tmp_path: Path) -> None:
    """It is a relay itself. Each process says what it has lost."""
    journal, theirs = socket.socketpair()
    found = os.fstat(theirs.fileno())
    environment = {"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}", "ELASTIC_LOG_FORMAT": "json"}
    body = f"""{EVERYBODY}
open({str(tmp_path / "full")!r}, "w").close()
while not os.path.exists({str(tmp_path / "go on")!r}): time.sleep(0.01)
log.info("again")
"""
    with program(body, tmp_path / "worst", stdout=theirs, stderr=theirs, env=environment) as process:
        theirs.close()
        wait_until((tmp_path / "full").exists)
        assert not children(process.pid), "no relay before a relay"
        journal.setblocking(False)
        got = b""
        with suppress(BlockingIOError):
            while True:
                got += journal.recv(1 << 20)
        (tmp_path / "go on").touch()
        assert_nobody_waited(process, tmp_path / "worst")
        while piece := journal.recv(1 << 20):
            got += piece
    journal.close()
    *_, lost, again = log_in(got.decode())
    assert (lost["event"], lost["reason"], again["event"]) == ("log_lines_lost", "nobody reads the log", "again")
    assert got.count(b'"flood"') + lost["count"] in (FLOOD, FLOOD + 1), "and perhaps what Python printed"


@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from([b"", b"a", b"bc", b"\n", b"d\ne", b"\n\n"]))))
def test_pieces_become_the_lines_of_who_wrote_them(pieces: list[tuple[int, bytes]]) -> None:
    together = LineAssembler()
    out = [(writer, together.feed(writer, piece, 0.0)) for writer, piece in pieces]
    assert all(whole.endswith(b"\n") for _, whole in out if whole)
    for writer in range(3):
        written = b"".join(piece for one, piece in pieces if one == writer)
        assert b"".join(whole for one, whole in out if one == writer) == written[: written.rfind(b"\n") + 1]


def test_a_line_that_nobody_ends() -> None:
    lines = LineAssembler()
    assert lines.feed(1, b"50 %", 1.0) == b""
    assert lines.feed(2, b"60 %", 3.0) == b""
    assert lines.flush_partial(2.0) == b"50 %\n"
    assert lines.has_partial
    assert lines.feed(3, b"x" * (MAX_LINE_BYTES + 1), 3.0).endswith(b"x\n")


def test_a_descriptor_that_others_have_made_non_blocking(tmp_path: Path) -> None:
    """The flag is that of all who share a pipe: here it is somebody else's."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    sink = LogWriter(writing, lambda *_: b"lost\n")
    sink.put(b"x" * 99_999 + b"\n")
    got = b""
    while len(got) < 100_000:
        got += os.read(reading, 1 << 16)
    assert got == b"x" * 99_999 + b"\n"
    sink.close()
    os.close(reading)
    os.close(writing)
