"""FrontendLink: acknowledgment of reloaded settings, reported statistics and rank exit causes."""

import asyncio
from dataclasses import replace
from typing import cast

import pytest
from structlog.testing import capture_logs

from elastic_daemon.api.group_reports import RecoveryHistory
from elastic_daemon.head.supervisor.links import frontend as frontend_link
from elastic_daemon.head.supervisor.links.frontend import FrontendLink, make_frontend_settings
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.control_server import FrontendPeer
from elastic_daemon.wire.frontend_messages import (
    Drained,
    FrontendStats,
    RankExitCause,
    RequestsLost,
    SettingsApplied,
    ToFrontend,
)


class FakePeer:
    def __init__(self) -> None:
        self.sent: list[ToFrontend] = []

    def send(self, message: ToFrontend) -> None:
        self.sent.append(message)


class RecordingLink(FrontendLink):
    def __init__(self) -> None:
        self.log = EventLog()
        self.port_openings = []
        settings, on_not_accepting = make_frontend_settings(Settings()), lambda: self.port_openings.append("open")
        super().__init__(settings, self.log, Metrics(), RecoveryHistory(), lambda event: None, on_not_accepting)
        self.completed_reloads = 0

    def connect(self, *, acknowledge: bool = True) -> FrontendPeer:
        peer = cast(FrontendPeer, FakePeer())
        self.on_connect(peer)
        assert sent(peer).pop(0) == self.settings
        if acknowledge:
            self.on_message(peer, SettingsApplied())
        return peer

    def reload(self) -> None:
        self.apply_settings(make_frontend_settings(Settings()))
        self.call_when_applied(self._count)

    def _count(self) -> None:
        self.completed_reloads += 1


def sent(peer: FrontendPeer) -> list[ToFrontend]:
    return cast(FakePeer, peer).sent


async def test_reload_completes_when_all_settings_are_acknowledged() -> None:
    link = RecordingLink()
    peer = link.connect()
    link.reload()
    link.reload()
    assert sent(peer) == [make_frontend_settings(Settings())] * 2
    link.on_message(peer, SettingsApplied())
    assert link.completed_reloads == 0, "the second reload is not yet acknowledged"
    link.on_message(peer, SettingsApplied())
    assert link.completed_reloads == 2


def test_reload_completes_at_once_without_a_front_end() -> None:
    link = RecordingLink()
    link.reload()
    assert link.completed_reloads == 1


async def test_exit_completes_the_reload_and_the_next_front_end_gets_the_settings() -> None:
    link = RecordingLink()
    first = link.connect()
    link.reload()
    link.on_exit()
    assert link.completed_reloads == 1
    second = link.connect(acknowledge=False)
    link.reload()
    link.on_message(first, SettingsApplied())
    link.on_message(second, SettingsApplied())
    assert link.completed_reloads == 1, "the first acknowledgment is for the settings sent on connect"
    link.on_message(second, SettingsApplied())
    assert link.completed_reloads == 2


def test_refusal_reason_follows_the_current_front_end() -> None:
    link = RecordingLink()
    stats = FrontendStats(2, {}, 1, None, ())
    first = link.connect()
    assert link.refusal_reason is None
    link.on_message(first, replace(stats, refusal_reason="2 requests wait already"))
    assert link.refusal_reason == "2 requests wait already"
    link.on_message(first, stats)
    assert link.refusal_reason is None
    link.on_message(first, replace(stats, refusal_reason="3 requests wait already"))
    link.on_exit()
    assert link.refusal_reason is None
    second = link.connect()
    link.on_message(first, replace(stats, refusal_reason="from the previous front end"))
    assert link.refusal_reason is None
    link.on_message(second, replace(stats, refusal_reason="4 requests wait already"))
    link.connect()
    assert link.refusal_reason is None


def test_port_is_taken_over_only_when_the_current_front_end_has_left_it():
    link = RecordingLink()
    calls = link.port_openings
    old, peer = link.connect(), link.connect()
    link.on_message(old, FrontendStats(0, {}, 0, None, (), accepting=False))
    link.on_message(peer, FrontendStats(1, {}, 0, "stop requested", ()))
    assert not calls
    link.on_message(peer, FrontendStats(0, {}, 0, "stop requested", (), accepting=False))
    assert calls == ["open"]


@pytest.mark.parametrize("lost", [0, 3])
def test_requests_lost_in_a_drain_are_counted_once(lost: int) -> None:
    link = RecordingLink()
    peer = link.connect()
    link.on_message(peer, FrontendStats(3, {}, 0, None, ()))
    link.on_message(peer, RequestsLost(lost, "the daemon is stopping"))
    link.on_message(peer, FrontendStats(0, {}, 0, None, ()))
    link.on_message(peer, Drained())
    link.on_exit()
    counts = [event.fields["count"] for event in link.log.after(0) if event.name == "requests_lost"]
    assert counts == ([lost] if lost else [])


async def test_reload_times_out_without_an_acknowledgment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_link, "APPLY_TIMEOUT_S", 0.01)
    link = RecordingLink()
    peer = link.connect()
    with capture_logs() as logs:
        link.reload()
        async with asyncio.timeout(5):
            while not link.completed_reloads:
                await asyncio.sleep(0.005)
    assert [(entry["event"], entry["log_level"]) for entry in logs] == [("settings_not_adopted", "warning")]
    link.on_message(peer, SettingsApplied())
    assert link.completed_reloads == 1, "a late acknowledgment does not call back again"


@pytest.mark.parametrize(
    ("statuses", "crashed"),
    [
        (["killed by SIGSEGV"], True),
        (["killed by SIGKILL", "already reaped"], False),
        (["ValueError: a defect", "killed by SIGKILL"], True),
        (["exited with 0"], False),
        (["AcceleratorError: CUDA error: uncorrectable ECC error encountered"], False),
        (["RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution"], False),
        (["AcceleratorError: CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"], False),
        (["AcceleratorError: CUDA error: an illegal memory access was encountered"], True),
    ],
)
async def test_only_the_first_exit_cause_is_sent(statuses: list[str], crashed: bool) -> None:
    """A rank that reports a failure is then killed, but SIGKILL is not the cause of its exit."""
    link = RecordingLink()
    peer = link.connect()
    for status in statuses:
        link.report_exit_cause((1, 7), status)
    assert sent(peer) == [RankExitCause(7, crashed)]


async def test_reported_exits_are_bounded() -> None:
    link = RecordingLink()
    peer = link.connect()
    exits = frontend_link.MAX_REPORTED_EXITS + 10
    for incarnation in range(1, exits + 1):
        link.report_exit_cause((1, incarnation), "ValueError: a defect")
        link.remove_rank(incarnation)
        link.report_exit_cause((1, max(1, incarnation - 100)), "killed by SIGKILL")  # reaped much later
    assert sent(peer) == [RankExitCause(incarnation, True) for incarnation in range(1, exits + 1)]
    assert len(link._reported_exits) == frontend_link.MAX_REPORTED_EXITS
