"""The log relay: writers neither block nor fail when the log reader exits or stalls, or the disk is full."""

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
from watchdog.log_relay import MAX_LINE_BYTES, NO_READER_REASON, LineAssembler, LogWriter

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
    started = time.monotonic()
    act()
    worst = max(worst, time.monotonic() - started)
def flood(lines):
    for number in range(lines):
        timed(lambda: log.info("flood", number=number, text="x" * 900))
{body}
open(sys.argv[1], "w").write(str(worst))
"""

FLOOD = 6000
"""This many lines of about 1 kB exceed the buffers of the relay, the kernel and the pipe together."""

ALL_WRITERS = f"""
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


def assert_no_write_blocked(process: subprocess.Popen[bytes], result: Path) -> None:
    assert process.wait(60) == 0
    assert float(result.read_text()) < SLACK_S


def parse_events(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def test_full_disk_blocks_no_writer(tmp_path: Path) -> None:
    with open("/dev/full", "wb") as full, program(ALL_WRITERS, tmp_path / "worst", stdout=full, stderr=full) as process:
        assert_no_write_blocked(process, tmp_path / "worst")


def test_exited_reader_blocks_no_writer(tmp_path: Path) -> None:
    """This is `elastic-daemon serve 2>&1 | tee log` when tee exits."""
    read_fd, write_fd = os.pipe()
    with program(ALL_WRITERS, tmp_path / "worst", stdout=write_fd, stderr=write_fd) as process:
        os.close(write_fd)
        assert os.read(read_fd, 10)
        os.close(read_fd)
        assert_no_write_blocked(process, tmp_path / "worst")


def test_stalled_reader_gets_a_loss_notice_when_it_resumes(tmp_path: Path) -> None:
    read_fd, write_fd = os.pipe()
    resume = tmp_path / "go on"
    body = f"""{ALL_WRITERS}
open({str(tmp_path / "full")!r}, "w").close()
while not os.path.exists({str(resume)!r}): time.sleep(0.01)
log.info("again")
"""
    with program(body, tmp_path / "worst", stdout=write_fd, stderr=write_fd) as process:
        os.close(write_fd)
        wait_until((tmp_path / "full").exists)
        with open(read_fd, encoding="utf-8") as log:
            first = log.read(3 << 20)  # enough to free the relay's buffer too
            resume.touch()
            text = first + log.read()
        assert_no_write_blocked(process, tmp_path / "worst")
    events = parse_events(text)
    lost = [event for event in events if event["event"] == "log_lines_lost"]
    assert {event["reason"] for event in lost} == {NO_READER_REASON}
    plain_lines = len(re.findall("^from (?:Python|C|a child)$", text, re.MULTILINE))
    received = sum(event["event"] == "flood" for event in events) + plain_lines
    assert received + sum(event["count"] for event in lost) == FLOOD + 3
    assert lost[0]["level"] == "warning"
    assert events[-1]["event"] == "again"


def test_nothing_is_lost_when_disk_space_returns(tmp_path: Path) -> None:
    """This includes the line during which the disk filled up."""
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
            assert_no_write_blocked(process, tmp_path / "worst")
        numbers = [event["number"] for event in parse_events((disk / "log").read_text())]
        assert numbers == [*range(40), *range(5)]
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_lines_of_many_processes_stay_whole(tmp_path: Path) -> None:
    """This includes lines that take several writes, and lines longer than an atomic pipe write."""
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
    assert [sum(event["event"] == kind for event in events) for kind in ("long", "short")] == [15, 1485]


def test_children_share_one_relay_that_exits_with_them(tmp_path: Path) -> None:
    body = """
code = "from watchdog.system.logs import configure_logging, log; configure_logging(); log.info('child')"
subprocess.run([sys.executable, "-c", code], check=True)
log.info("children", pids=open(f"/proc/self/task/{os.getpid()}/children").read().split())
"""
    with (tmp_path / "log").open("w") as log, program(body, tmp_path / "worst", stdout=log, stderr=log) as process:
        assert process.wait(60) == 0
    child, children = parse_events((tmp_path / "log").read_text())
    assert (child["event"], children["event"]) == ("child", "children")
    assert len(children["pids"]) == 1
    assert not proc.alive([int(pid) for pid in children["pids"]])


def test_crash_output_arrives(tmp_path: Path) -> None:
    body = "import faulthandler; faulthandler.enable(); log.info('before'); ctypes.string_at(0)"
    with (tmp_path / "log").open("w") as log, program(body, tmp_path / "worst", stderr=log) as process:
        assert process.wait(60) == -signal.SIGSEGV
        wait_until(lambda: "string_at" in (tmp_path / "log").read_text())
    assert "Segmentation fault" in (tmp_path / "log").read_text()


def test_killed_relay_is_replaced_without_losing_lines(tmp_path: Path) -> None:
    body = """
import signal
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
    assert [event["event"] for event in parse_events((tmp_path / "log").read_text())] == [
        "before",
        "meanwhile",
        "after",
    ]


def test_closed_standard_descriptors_are_not_reused(tmp_path: Path) -> None:
    """With `elastic-daemon serve >&- 2>&-`, a library's output must not end up in the next file that is opened."""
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


def test_terminal_gets_text(tmp_path: Path) -> None:
    master_fd, child_end = pty.openpty()
    body = "log.info('hello'); print(sys.stdout.isatty(), sys.stderr.isatty())"
    with program(body, tmp_path / "worst", stdout=child_end, stderr=child_end) as process:
        assert process.wait(60) == 0
        output = os.read(master_fd, 4096).decode()
    assert re.search(r"^\r\n\S+Z \[info +\] hello +\r\nTrue True\r\n$", output), output


def test_stalled_journal_gets_a_loss_notice_when_it_resumes(tmp_path: Path) -> None:
    """The journal needs no relay, so each process reports its own dropped lines."""
    journal, child_end = socket.socketpair()
    stat = os.fstat(child_end.fileno())
    environment = {"JOURNAL_STREAM": f"{stat.st_dev}:{stat.st_ino}", "ELASTIC_LOG_FORMAT": "json"}
    body = f"""{ALL_WRITERS}
open({str(tmp_path / "full")!r}, "w").close()
while not os.path.exists({str(tmp_path / "go on")!r}): time.sleep(0.01)
log.info("again")
"""
    with program(body, tmp_path / "worst", stdout=child_end, stderr=child_end, env=environment) as process:
        child_end.close()
        wait_until((tmp_path / "full").exists)
        assert not children(process.pid), "no relay was started"
        journal.setblocking(False)
        received = b""
        with suppress(BlockingIOError):
            while True:
                received += journal.recv(1 << 20)
        (tmp_path / "go on").touch()
        assert_no_write_blocked(process, tmp_path / "worst")
        while chunk := journal.recv(1 << 20):
            received += chunk
    journal.close()
    *_, lost, again = parse_events(received.decode())
    assert (lost["event"], lost["reason"], again["event"]) == ("log_lines_lost", NO_READER_REASON, "again")
    assert received.count(b'"flood"') + lost["count"] in (FLOOD, FLOOD + 1), "the print() line may be counted too"


@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from([b"", b"a", b"bc", b"\n", b"d\ne", b"\n\n"]))))
def test_chunks_are_assembled_per_writer(chunks: list[tuple[int, bytes]]) -> None:
    assembler = LineAssembler()
    out = [(writer, assembler.feed(writer, chunk, 0.0)) for writer, chunk in chunks]
    assert all(lines.endswith(b"\n") for _, lines in out if lines)
    for writer in range(3):
        written = b"".join(chunk for source, chunk in chunks if source == writer)
        assert b"".join(lines for source, lines in out if source == writer) == written[: written.rfind(b"\n") + 1]


def test_unterminated_lines_are_flushed() -> None:
    assembler = LineAssembler()
    assert assembler.feed(1, b"50 %", 1.0) == b""
    assert assembler.feed(2, b"60 %", 3.0) == b""
    assert assembler.flush_partial(2.0) == b"50 %\n"
    assert assembler.has_partial
    assert assembler.feed(3, b"x" * (MAX_LINE_BYTES + 1), 3.0).endswith(b"x\n")


def test_writer_handles_non_blocking_descriptor(tmp_path: Path) -> None:
    """O_NONBLOCK is shared by all users of a pipe, so another process may set it."""
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    sink = LogWriter(write_fd, lambda *_: b"lost\n")
    sink.put(b"x" * 99_999 + b"\n")
    received = b""
    while len(received) < 100_000:
        received += os.read(read_fd, 1 << 16)
    assert received == b"x" * 99_999 + b"\n"
    sink.close()
    os.close(read_fd)
    os.close(write_fd)
