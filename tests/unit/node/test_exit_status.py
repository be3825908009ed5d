"""Exit reasons are known before reaping, and show whether a rank's device is at fault."""

import os
import signal
import subprocess
import sys
from dataclasses import astuple
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.links.ranks import make_exit_event
from elastic_daemon.node.processes.exit_detection import watch_lifeline
from elastic_daemon.node.processes.exit_status import describe_wait_status, read_exit_reason

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("raise SystemExit(3)", "exited with 3"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "killed by SIGKILL"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGRTMIN + 1)", f"killed by signal {signal.SIGRTMIN + 1}"),
        ("pass", None),
    ],
)
def test_exit_reason_of_zombie(code: str, reason: str | None) -> None:
    process = subprocess.Popen([sys.executable, "-c", code])
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert read_exit_reason(process.pid) == reason
    _, status = os.waitpid(process.pid, 0)
    assert describe_wait_status(status) == (reason or "exited with 0")
    process.returncode = 0
    assert read_exit_reason(process.pid) is None


@pytest.mark.parametrize("stop", [signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
def test_stopped_process_has_no_exit_reason(stop):
    reset_handler = f"import signal; signal.signal({stop}, signal.SIG_DFL); " * (stop != signal.SIGSTOP)
    code = f"{reset_handler}import os; os.kill(os.getpid(), {stop})"
    with subprocess.Popen([sys.executable, "-c", code], process_group=0) as process:
        try:
            assert os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT).si_code == os.CLD_STOPPED
            assert read_exit_reason(process.pid) is None
        finally:
            process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert read_exit_reason(process.pid) == "killed by SIGKILL"


def test_exit_reason_is_known_when_lifeline_is_released(tmp_path: Path) -> None:
    """At that point the process has not yet freed its memory."""
    hold = (
        "import sys, pathlib, time; from elastic_daemon.node.processes.exit_detection import acquire_lifeline\n"
        "acquire_lifeline(pathlib.Path(sys.argv[1])); memory = bytearray(400 << 20); print(flush=True); time.sleep(60)"
    )
    reasons: list[str | None] = []
    path = tmp_path / "lifeline"
    with subprocess.Popen([sys.executable, "-c", hold, str(path)], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        watch_lifeline(path, lambda: reasons.append(read_exit_reason(process.pid)))
        process.send_signal(signal.SIGALRM)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        for _ in range(100):
            if reasons:
                break
            signal.sigtimedwait([], 0.02)
    assert reasons == ["killed by SIGALRM"]


def test_probe_timeout_blames_the_device() -> None:
    events = [make_exit_event((1, 2), reason) for reason in ("killed by SIGALRM", "killed by SIGKILL", None)]
    reasons = [astuple(event)[2] for event in events]
    assert events == [p.RankExited(1, 2, *fields) for fields in zip(reasons, (True, False, False), strict=True)]
    assert "probe" in reasons[0]
    assert reasons[1] == f"{reasons[2]}: killed by SIGKILL"
