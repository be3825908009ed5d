"""The ctypes wrappers for Linux system calls."""

import os
import re
import select
import signal
import subprocess
from pathlib import Path

import pytest

from watchdog.system import linux


def test_pidfd_signals_and_tracks_a_process():
    with subprocess.Popen(["sleep", "60"]) as process:
        pidfd = linux.pidfd_open(process.pid)
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert select.select([pidfd], [], [], 30)[0]
    assert (process.returncode, os.get_inheritable(pidfd)) == (-signal.SIGKILL, False)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, 0)
    os.close(pidfd)


@pytest.mark.parametrize("inheritable", [False, True])
def test_memfd_create(inheritable):
    with open(linux.memfd_create("test", inheritable=inheritable), "w+b", buffering=0) as file:
        assert (file.write(b"x"), os.get_inheritable(file.fileno())) == (1, inheritable)


def test_probe_cached_byte_beyond_4_gib(tmp_path):
    with open(tmp_path / "sparse", "w+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"x", 5 << 30)
        try:
            results = [linux.probe_cached_byte(file.fileno(), (5 << 30) + extra) for extra in (0, 1)]
        except OSError as error:
            pytest.skip(f"this file system does not say: {error}")
    assert results == [True, False]


def test_no_source_uses_calls_that_conda_python_lacks():
    lacking = re.compile(r"\b(os|signal)\.(pidfd_\w+|P_PIDFD|memfd_create|MFD_\w+|RWF_\w+)")
    root = Path(linux.__file__).parents[2]
    sources = [path for package in ("elastic_daemon", "watchdog") for path in (root / package).rglob("*.py")]
    assert [path for path in sources if lacking.search(path.read_text())] == []
