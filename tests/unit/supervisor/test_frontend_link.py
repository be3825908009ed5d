"""What the front end says: that it goes by new settings, if somebody is there to say so; what it would refuse."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import cast

import pytest
from structlog.testing import capture_logs

from elastic_daemon.settings.schema import Settings
from elastic_daemon.supervisor import frontend_link
from elastic_daemon.supervisor.frontend_link import FrontendLink, make_frontend_settings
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


class Link(FrontendLink):
    def __init__(self) -> None:
        self.log = EventLog()
        super().__init__(self.log, Metrics(), lambda event: None)
        self.over = 0

    def connect(self) -> FrontendPeer:
        peer = cast(FrontendPeer, FakePeer())
        self.on_connect(peer)
        return peer

    def reload(self) -> None:
        self.apply_settings(make_frontend_settings(Settings()))
        self.call_when_applied(self._count)

    def _count(self) -> None:
        self.over += 1


def sent(peer: FrontendPeer) -> list[ToFrontend]:
    return cast(FakePeer, peer).sent


async def test_it_is_over_when_the_front_end_has_adopted_all_that_it_was_sent() -> None:
    link = Link()
    peer = link.connect()
    link.reload()
    link.reload()
    assert sent(peer) == [make_frontend_settings(Settings())] * 2
    link.on_message(peer, SettingsApplied())
    assert link.over == 0, "those of the second reload are on their way"
    link.on_message(peer, SettingsApplied())
    assert link.over == 2


def test_without_a_front_end_nobody_is_waited_for() -> None:
    link = Link()
    link.reload()
    assert link.over == 1


async def test_one_that_ends_is_not_waited_for_and_the_next_one_is_told() -> None:
    link = Link()
    first = link.connect()
    link.reload()
    link.on_exit()
    assert link.over == 1
    second = link.connect()
    assert sent(second) == [make_frontend_settings(Settings())]
    link.reload()
    link.on_message(first, SettingsApplied())
    link.on_message(second, SettingsApplied())
    assert link.over == 1, "what it was told first, it says first"
    link.on_message(second, SettingsApplied())
    assert link.over == 2


def test_what_it_would_refuse_ends_with_it() -> None:
    link = Link()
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
    link.on_message(first, replace(stats, refusal_reason="of a predecessor"))
    assert link.refusal_reason is None
    link.on_message(second, replace(stats, refusal_reason="4 requests wait already"))
    link.connect()
    assert link.refusal_reason is None


@pytest.mark.parametrize("lost", [0, 3])
def test_what_the_end_of_a_drain_cost_is_counted_once(lost: int) -> None:
    link = Link()
    peer = link.connect()
    link.on_message(peer, FrontendStats(3, {}, 0, None, ()))
    link.on_message(peer, RequestsLost(lost, "the daemon stops"))
    link.on_message(peer, FrontendStats(0, {}, 0, None, ()))
    link.on_message(peer, Drained())
    link.on_exit()
    counts = [event.fields["count"] for event in link.log.after(0) if event.name == "requests_lost"]
    assert counts == ([lost] if lost else [])


async def test_one_that_says_nothing_is_not_waited_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_link, "APPLY_TIMEOUT_S", 0.01)
    link = Link()
    peer = link.connect()
    with capture_logs() as logs:
        link.reload()
        async with asyncio.timeout(5):
            while not link.over:
                await asyncio.sleep(0.005)
    assert [(line["event"], line["log_level"]) for line in logs] == [("settings_not_adopted", "warning")]
    link.on_message(peer, SettingsApplied())
    assert link.over == 1, "once"


@pytest.mark.parametrize(
    ("words", "crashed"),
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
async def test_the_first_word_on_how_a_rank_ended_is_told_once(words: list[str], crashed: bool) -> None:
    """One that says that it has failed is killed, which is not what it died of."""
    link = Link()
    peer = link.connect()
    for word in words:
        link.report_exit_cause((1, 7), word)
    assert sent(peer) == [RankExitCause(7, crashed)]


async def test_only_the_latest_ends_are_remembered() -> None:
    link = Link()
    peer = link.connect()
    ends = frontend_link.MAX_REPORTED_EXITS + 10
    for incarnation in range(1, ends + 1):
        link.report_exit_cause((1, incarnation), "ValueError: a defect")
        link.remove_rank(incarnation)
        link.report_exit_cause((1, max(1, incarnation - 100)), "killed by SIGKILL")  # reaped long after
    assert sent(peer) == [RankExitCause(incarnation, True) for incarnation in range(1, ends + 1)]
    assert len(link._reported_exits) == frontend_link.MAX_REPORTED_EXITS
