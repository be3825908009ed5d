"""The `ncclCommGetAsyncError` binding and its poller, against a stub library with the same signature.

This checks the call, its arguments and the handling of its result, but not what NCCL does on a GPU.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.rank.distributed.nccl_bindings import AsyncErrorPoller, make_async_error_reader
from tests.contract.rank.distributed.stub_libraries import compile_library
from tests.support.documents import ROOT
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.writer import HeartbeatWriter

pytestmark = pytest.mark.contract

SOURCE = Path(__file__).with_name("nccl_stub.c")

READ_ERRORS_PROGRAM = """
import ctypes, sys
from elastic_daemon.rank.distributed.nccl_bindings import make_async_error_reader

class Comm(ctypes.Structure):
    _fields_ = [("error", ctypes.c_int), ("result", ctypes.c_int), ("calls", ctypes.c_int)]

comm = Comm()

class Group:
    def _comm_ptr(self):
        return ctypes.addressof(comm)

assert make_async_error_reader(Group()) is None, "the library is not loaded yet, and must not be loaded for this"
torch, other = map(ctypes.CDLL, sys.argv[1:])
read_error = make_async_error_reader(Group())
for comm.error, comm.result in ((0, 0), (6, 0), (2, 0), (7, 0), (0, 4)):
    print(read_error())
print(comm.calls)
assert make_async_error_reader(object()) is None, "a torch without _comm_ptr"
"""


def test_reader_uses_the_nccl_that_torch_links(tmp_path: Path) -> None:
    """Runs in a subprocess, because libraries stay loaded. A second NCCL is loaded too."""
    nccl = compile_library(tmp_path / "torch" / "libnccl.so.2", str(SOURCE), "-DOFFSET=0")
    wrong = compile_library(tmp_path / "other" / "libnccl.so.2", str(SOURCE), "-DOFFSET=100")
    linked = ("-Wl,--no-as-needed", str(nccl), "-Wl,-rpath,$ORIGIN")
    torch = compile_library(tmp_path / "torch" / "libtorch_cuda.so", "-x", "c", "/dev/null", "-x", "none", *linked)
    command = [sys.executable, "-c", READ_ERRORS_PROGRAM, str(torch), str(wrong)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, cwd=ROOT, check=False)
    assert result.returncode == 0, result.stderr
    codes = [line for line in result.stdout.splitlines() if line.isdigit()]
    assert codes == ["0", "6", "2", "0", "4", "5"]


def test_reader_is_none_without_nccl() -> None:
    assert make_async_error_reader(object()) is None


@pytest.fixture
def page(tmp_path: Path) -> Iterator[HeartbeatWriter]:
    writer = HeartbeatWriter(tmp_path, 0, 1)
    yield writer
    writer.close()


def wait_for_error(page: HeartbeatWriter, code: int) -> None:
    deadline = time.monotonic() + 5
    with HeartbeatReader(page.path) as reader:
        while (heartbeat := reader.read()).async_error != code:
            assert time.monotonic() < deadline, f"expected error {code}, but the page has {heartbeat.async_error}"
            time.sleep(0.005)


def test_poller_copies_errors_to_the_page(page: HeartbeatWriter) -> None:
    page.report_async_error(6)  # left by the previous communicator
    codes: list[int | None] = [0]
    poller = AsyncErrorPoller(lambda: codes[-1], page, 0.01)
    wait_for_error(page, 0)
    for code in (6, 2, 0, 6):
        codes.append(code)
        wait_for_error(page, code)
    codes.append(None)  # aborted: later errors are caused by the abort itself
    poller._thread.join(5)
    assert not poller._thread.is_alive()
    codes.append(3)
    poller.close()
    wait_for_error(page, 6)


def test_nothing_is_written_after_close(page: HeartbeatWriter) -> None:
    calls: list[int] = []

    def read_error() -> int:
        calls.append(1)
        return len(calls)

    poller = AsyncErrorPoller(read_error, page, 0.005)
    while len(calls) < 3:
        time.sleep(0.001)
    poller.close()
    count = len(calls)
    with HeartbeatReader(page.path) as reader:
        before = reader.read().async_error
        time.sleep(0.05)
        assert (reader.read().async_error, len(calls)) == (before, count)


def test_poller_survives_closed_page(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    writer = HeartbeatWriter(tmp_path, 0, 1)
    closed: list[bool] = []
    poller = AsyncErrorPoller(lambda: 6 if closed else 0, writer, 0.01)
    time.sleep(0.03)
    writer.close()
    closed.append(True)
    time.sleep(0.05)
    assert poller._thread.is_alive()
    poller.close()
    assert "Traceback" not in capfd.readouterr().err
