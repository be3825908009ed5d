"""systemd notifications: their content, timing and socket."""

import errno
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.timing import SLACK_S
from watchdog.system.sd_notify import START_EXTENSION_S, NotifyConfig, NotifySchedule, NotifySocket, SystemdNotifier


def listener(address: str) -> socket.socket:
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.bind(f"\0{address[1:]}" if address.startswith("@") else address)
    receiver.settimeout(5)
    return receiver


def receive(receiver: socket.socket) -> dict[str, str]:
    return dict(line.split("=", 1) for line in receiver.recv(4096).decode().split("\n"))


@pytest.mark.parametrize("kind", ["path", "abstract"])
def test_one_datagram_carries_all_fields(kind: str, tmp_path: Path) -> None:
    address = str(tmp_path / "notify") if kind == "path" else f"@elastic-{uuid.uuid4()}"
    with listener(address) as receiver:
        assert NotifySocket(address).send(READY=1, STATUS="two\nlines")
        assert receive(receiver) == {"READY": "1", "STATUS": r"two\nlines"}


def test_without_a_service_manager_nothing_happens(tmp_path: Path) -> None:
    assert not NotifySocket(None).send(READY=1)
    assert not NotifySocket(str(tmp_path / "nobody")).send(READY=1)
    SystemdNotifier(NotifyConfig()).tick(lambda: pytest.fail("the status was built needlessly"), serving=True)


def test_lack_of_descriptors_only_delays_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENFILE, os.strerror(errno.ENFILE))

    address = str(tmp_path / "notify")
    with listener(address) as receiver:
        sender = NotifySocket(address)
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", refuse)
            assert not sender.send(READY=1)
        assert sender.send(WATCHDOG=1)
        assert receive(receiver) == {"WATCHDOG": "1", "READY": "1"}


def test_stalled_manager_does_not_block(tmp_path: Path) -> None:
    address = str(tmp_path / "notify")
    with listener(address):
        sender = NotifySocket(address)
        started = time.monotonic()
        accepted = [sender.send(WATCHDOG=1) for _ in range(2000)]
    assert accepted[0] and not accepted[-1]
    assert time.monotonic() - started < SLACK_S


@pytest.mark.parametrize("next_field", ["WATCHDOG", "RELOADING", "STOPPING"])
def test_undelivered_ready_is_resent_unless_cancelled(next_field: str, tmp_path: Path) -> None:
    address = str(tmp_path / "notify")
    with listener(address) as receiver:
        sender, queued = NotifySocket(address), 0
        while sender.send(WATCHDOG=1):
            queued += 1
        assert not sender.send(READY=1) and not sender.send(**{next_field: 1})
        for _ in range(queued):
            receive(receiver)
        assert sender.send(STATUS="a") and sender.send(STATUS="b")
        assert ["READY" in receive(receiver) for _ in range(2)] == [next_field == "WATCHDOG", False]


def test_environment_is_read_and_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/notify")
    monkeypatch.setenv("WATCHDOG_USEC", "30000000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    assert NotifyConfig.pop_from_env() == NotifyConfig("/run/notify", 30.0)
    assert not {"NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"} & set(os.environ)
    assert NotifyConfig.pop_from_env() == NotifyConfig()


def test_pings_meant_for_another_process_are_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "@x")
    monkeypatch.setenv("WATCHDOG_USEC", "30000000")
    monkeypatch.setenv("WATCHDOG_PID", "1")
    assert NotifyConfig.pop_from_env() == NotifyConfig("@x", None)


def test_abort_prints_a_traceback() -> None:
    program = "import os; from watchdog.system.sd_notify import NotifyConfig; NotifyConfig.pop_from_env(); os.abort()"
    environment = {**os.environ, "NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "30000000"}
    run = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == -signal.SIGABRT
    assert 'File "<string>", line 1' in run.stderr


def test_startup_extends_timeout_until_ready() -> None:
    schedule = NotifySchedule(None)
    assert schedule.tick(0.0, "starting", serving=False) == {"EXTEND_TIMEOUT_USEC": 60_000_000, "STATUS": "starting"}
    assert schedule.tick(1.0, "starting", serving=False) == {}
    assert schedule.tick(21.0, "starting", serving=False) == {"EXTEND_TIMEOUT_USEC": 60_000_000}
    assert schedule.tick(22.0, "serving", serving=True) == {"READY": 1, "STATUS": "serving"}
    assert schedule.tick(60.0, "recovering", serving=False) == {"STATUS": "recovering"}
    assert schedule.tick(61.0, "serving", serving=True) == {"STATUS": "serving"}


def test_changing_status_is_rate_limited() -> None:
    schedule = NotifySchedule(None)
    schedule.tick(0.0, "0", serving=True)
    ticks = [schedule.tick(step / 10, f"{step}", serving=True) for step in range(1, 31)]
    assert sum("STATUS" in fields for fields in ticks) == 3


def test_startup_timeout_is_not_extended_while_stopping() -> None:
    assert "EXTEND_TIMEOUT_USEC" not in NotifySchedule(None).tick(0.0, "stopping", serving=False, stopping=True)


@given(
    gaps=st.lists(st.floats(0.0, 1.0), min_size=1, max_size=200),
    serving=st.booleans(),
    watchdog_s=st.floats(2.5, 60.0),
)
def test_loop_that_ticks_each_second_misses_no_deadline(gaps: list[float], serving: bool, watchdog_s: float) -> None:
    schedule = NotifySchedule(watchdog_s)
    now = pinged = extended = 0.0
    for gap in gaps:
        now += gap
        fields = schedule.tick(now, "", serving=serving)
        pinged = now if "WATCHDOG" in fields else pinged
        extended = now if "EXTEND_TIMEOUT_USEC" in fields else extended
        assert now - pinged < watchdog_s
        assert serving or now - extended < START_EXTENSION_S


def test_reload_is_announced_only_by_a_ready_service(tmp_path: Path) -> None:
    address = str(tmp_path / "notify")
    with listener(address) as receiver:
        notifier = SystemdNotifier(NotifyConfig(address))
        notifier.notify_reloading()
        notifier.notify_ready()
        notifier.tick(lambda: "serving", serving=True)
        assert receive(receiver) == {"READY": "1", "STATUS": "serving"}  # nothing was sent before

        before = time.monotonic()
        notifier.notify_reloading()
        reloading = receive(receiver)
        assert reloading["RELOADING"] == "1"
        assert before <= int(reloading["MONOTONIC_USEC"]) / 1e6 + 1e-5 <= time.monotonic() + 1e-5
        notifier.notify_ready()
        assert receive(receiver) == {"READY": "1"}

        notifier.notify_stopping(25.0)
        assert receive(receiver) == {"STOPPING": "1", "EXTEND_TIMEOUT_USEC": "25000000"}
        notifier.notify_ready()
        notifier.tick(lambda: "stopping", serving=False)
        receiver.settimeout(0.2)
        remaining = []
        try:
            while True:
                remaining.append(receive(receiver))
        except TimeoutError:
            pass
        assert not [fields for fields in remaining if "READY" in fields or "EXTEND_TIMEOUT_USEC" in fields]
