"""How a process ended is known before it is reaped, and what that says about the device of a rank."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.process.exit_status import describe_wait_status, read_exit_reason
from elastic_daemon.process.lifeline import watch_lifeline
from elastic_daemon.supervisor.rank_link import make_exit_event

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("code", "ending"),
    [
        ("raise SystemExit(3)", "exited with 3"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "killed by SIGKILL"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGRTMIN + 1)", f"killed by signal {signal.SIGRTMIN + 1}"),
        ("pass", None),
    ],
)
def test_what_waits_to_be_reaped_says_how_it_ended(code: str, ending: str | None) -> None:
    process = subprocess.Popen([sys.executable, "-c", code])
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert read_exit_reason(process.pid) == ending
    _, status = os.waitpid(process.pid, 0)
    assert describe_wait_status(status) == (ending or "exited with 0")
    process.returncode = 0
    assert read_exit_reason(process.pid) is None


@pytest.mark.parametrize("stop", [signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
def test_a_process_that_is_stopped_has_not_ended(stop):
    own = f"import signal; signal.signal({stop}, signal.SIG_DFL); " * (stop != signal.SIGSTOP)
    code = f"{own}import os; os.kill(os.getpid(), {stop})"
    with subprocess.Popen([sys.executable, "-c", code], process_group=0) as process:
        try:
            assert os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT).si_code == os.CLD_STOPPED
            assert read_exit_reason(process.pid) is None
        finally:
            process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert read_exit_reason(process.pid) == "killed by SIGKILL"


def test_it_is_known_as_soon_as_the_lifeline_comes_free(tmp_path: Path) -> None:
    """The process still has its memory to give back then."""
    hold = (
        "import sys, pathlib, time; from elastic_daemon.process.lifeline import acquire_lifeline\n"
        "acquire_lifeline(pathlib.Path(sys.argv[1])); memory = bytearray(400 << 20); print(flush=True); time.sleep(60)"
    )
    found: list[str | None] = []
    path = tmp_path / "lifeline"
    with subprocess.Popen([sys.executable, "-c", hold, str(path)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        watch_lifeline(path, lambda: found.append(read_exit_reason(process.pid)))
        process.send_signal(signal.SIGALRM)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        for _ in range(100):
            if found:
                break
            signal.sigtimedwait([], 0.02)
    assert found == ["killed by SIGALRM"]


def test_a_probe_that_did_not_return_speaks_against_the_device() -> None:
    assert make_exit_event((1, 2), "killed by SIGALRM") == p.RankExited(
        1, 2, "process ended: the device did not answer its probe", True
    )
    assert make_exit_event((1, 2), "killed by SIGKILL") == p.RankExited(1, 2, "process ended: killed by SIGKILL", False)
    assert make_exit_event((1, 2), None) == p.RankExited(1, 2, "process ended", False)
