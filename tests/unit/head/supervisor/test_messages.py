"""The supervisor's message handling, with fake children on a real socket and a fake controller."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import structlog

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, GpuPool, gpu_name
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import Status
from elastic_daemon.head.master.process import EXIT_INTERNAL_ERROR
from elastic_daemon.head.supervisor.actions import ActionExecutor
from elastic_daemon.head.supervisor.expert_sources import CopyClassifier
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.links.nodes import NodeLink
from elastic_daemon.head.supervisor.process import Supervisor
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.control_server import ControlServer
from elastic_daemon.wire.frontend_messages import (
    FrontendHello,
    FrontendSettings,
    Membership,
    RankExitCause,
    RequestsMoved,
    SettingsApplied,
    ToFrontend,
)
from elastic_daemon.wire.node_messages import KillRank
from elastic_daemon.wire.rank_messages import EngineHandshake, RankHello, SetLogLevel, ToRank
from tests.unit.controller.driver import POLICY, Shell
from tests.unit.head.supervisor.harness import execute, start_recording, start_with
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

TIMEOUT_S = 10.0
TO_CHILD: Decoder[ToRank | ToFrontend] = Decoder(ToRank | ToFrontend)
SNAPSHOT = p.MembershipSnapshot(5, Status.OK, "", ((0, 11), (1, 12)), ())


class Harness:
    """A supervisor that serves its control socket. Its controller only queues the events in `dispatched`."""

    def __init__(self, supervisor: Supervisor) -> None:
        self.supervisor, self.links = supervisor, supervisor.links
        self.dispatched: asyncio.Queue[p.Event] = asyncio.Queue()
        start_recording(supervisor, self.dispatched.put_nowait)
        self.links.frontend.add_ready_response(11, "response of 11")
        self.links.frontend.add_ready_response(12, "response of 12")
        self.path = self.links.runtime.control_socket

    def execute(self, action: p.Action) -> None:
        execute(self.supervisor, action)

    def publish(self, snapshot: p.MembershipSnapshot) -> None:
        self.execute(p.Publish(snapshot))

    async def listen(self) -> ControlServer:
        await self.supervisor._control.start(self.path)
        return self.supervisor._control

    async def connect_frontend(self) -> Child:
        front_end = Child(*await asyncio.open_unix_connection(self.path))
        front_end.send(FrontendHello())
        assert await front_end.receive() == self.links.frontend.settings
        front_end.send(SettingsApplied())
        return front_end


class Child:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    def send(self, message: object) -> None:
        self._writer.write(encode(message))

    async def receive(self) -> ToRank | ToFrontend | None:
        return TO_CHILD.decode(await asyncio.wait_for(self._reader.readline(), TIMEOUT_S))

    def close(self) -> None:
        self._writer.close()


@pytest.fixture
async def pair(supervisors) -> AsyncIterator[tuple[Harness, Child]]:
    supervisor = Harness(supervisors.make())
    server, front_end = await supervisor.listen(), await supervisor.connect_frontend()
    yield supervisor, front_end
    front_end.close()
    await server.close()


async def test_membership_lists_draining_ranks(pair: tuple[Harness, Child]) -> None:
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    responses = {11: "response of 11", 12: "response of 12"}
    first = Membership(5, True, True, "", {11: 0, 12: 1}, responses)
    assert await front_end.receive() == first
    supervisor.publish(replace(SNAPSHOT, draining=((1, 12),)))
    assert await front_end.receive() == replace(first, draining=frozenset({12}))


async def test_moved_requests_are_reported_and_counted(pair: tuple[Harness, Child]) -> None:
    supervisor, front_end = pair
    front_end.send(RequestsMoved(1, 3))
    front_end.send(p.FrontendMoved(5, (12, 13)))
    assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == p.FrontendMoved(5, (12, 13))
    moves = [event for event in supervisor.links.events.since(0) if event["event"] == "requests_moved"]
    assert [(event["rank"], event["count"]) for event in moves] == [(1, 3)]
    metrics = supervisor.links.metrics.render(HealthView(None, "m", 4, 0, {}, {}, 0.0))
    assert 'elastic_requests_preserved_total{how="moved"} 3.0' in metrics


async def test_handshake_is_forwarded_in_the_membership(pair: tuple[Harness, Child]) -> None:
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    ready = p.RankReady(2, 13, 1, ((0, 1),))
    for message in (RankHello(2, 13, None), EngineHandshake("response of 13"), ready):
        rank.send(message)
    assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == ready
    supervisor.publish(p.MembershipSnapshot(6, Status.OK, "", ((2, 13),), ()))
    assert await front_end.receive() == Membership(6, True, True, "", {13: 2}, {13: "response of 13"})
    rank.close()


async def test_integrity_checks_pass_between_the_front_end_and_the_ranks(
    pair: tuple[Harness, Child],
) -> None:
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    rank.send(RankHello(1, 12, None))
    assert isinstance(await rank.receive(), SetLogLevel)

    async def relay(sender: Child, event: p.Event, action: p.Action, receiver: Child) -> object:
        sender.send(event)
        assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == event
        supervisor.execute(action)
        return await receiver.receive()

    check, finished = p.CheckIntegrity(1, 5, 2), p.CheckFinished(7)
    assert await relay(front_end, p.CheckRequested(7), check, rank) == check
    assert await relay(rank, p.RankChecked(1, 12, 5, 2, 4.0, 0.1, ()), finished, front_end) == finished
    corrupted = p.RankCorrupted(1, 12, 5, 1, 0, ("w2",), ((0, 1),), False, 1e9)
    membership = await relay(rank, corrupted, p.Publish(replace(SNAPSHOT, cache_generation=1)), front_end)
    assert isinstance(membership, Membership) and membership.cache_generation == 1
    rank.close()


async def test_rank_failure_is_reported_as_a_crash(pair: tuple[Harness, Child]) -> None:
    """The report precedes the controller's event, which changes the membership."""
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    failed = p.RankFailed(1, 12, "ValueError: a defect", by_device=False)
    rank.send(RankHello(1, 12, None))
    rank.send(failed)
    assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == failed
    assert await front_end.receive() == RankExitCause(12, crashed=True)
    rank.close()


async def test_requests_are_not_blamed_for_a_corrupted_rank(pair: tuple[Harness, Child]) -> None:
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    await front_end.receive()
    commands = []
    supervisor.links.nodes.add(HEAD_NODE, NodeLink(commands.append))
    supervisor.execute(p.KillRank(1, 12, "its weights have changed", corrupted=True))
    assert commands == [KillRank(1, 12, dump_stacks=True)]
    assert await front_end.receive() == RankExitCause(12, crashed=False)


async def test_gpu_fault_retracts_a_crash_report(pair):
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    await front_end.receive()
    supervisor.links.frontend.report_exit_cause((1, 12), "AcceleratorError: CUDA error: unspecified launch failure")
    supervisor.links.frontend.report_gpu_fault(12)
    assert [await front_end.receive(), await front_end.receive()] == [RankExitCause(12, True), RankExitCause(12, False)]


@pytest.mark.parametrize("node", [HEAD_NODE, "far"], ids=["head node", "worker node"])
@pytest.mark.parametrize("reports_error", [True, False])
@pytest.mark.parametrize(("gpu", "late_s", "expected"), [(1, 1.0, {2, 5}), (1, 61.0, {5}), (2, 1.0, {3})])
async def test_late_gpu_verdict_clears_the_incarnations_that_ran_on_it(
    supervisors, monkeypatch, node, reports_error, gpu, late_s, expected
):
    cleared = set()
    monkeypatch.setattr(FrontendLink, "report_gpu_fault", lambda _, incarnation: cleared.add(incarnation))
    driver = Shell(
        replace(POLICY, restore=True), GpuPool([gpu_name(f"GPU-{i}", node) for i in range(4)], 1, 0.0)
    ).serve()
    monkeypatch.setattr(ActionExecutor, "execute", lambda _, actions: driver.actions.extend(actions))
    clock = SimpleNamespace(monotonic=lambda: driver.now, time=lambda: driver.now)
    for module in ("control_loop", "links.verdicts"):
        monkeypatch.setattr(f"elastic_daemon.head.supervisor.{module}.time", clock)
    start_with(supervisor := supervisors.make(), driver.controller)
    supervisor.links.loop.dispatch(
        p.RankFailed(1, 2, "CUDA error", True) if reports_error else p.RankExited(1, 2, "killed by SIGABRT")
    )
    driver.recover(0, 2, 3).send(p.Tick(), after=late_s)
    assert driver.incarnation(1) == 5
    verdict = {"id": "1", "gpu": f"GPU-{gpu}", "verdict": "exclude", "act": True, "at": driver.now}
    supervisor.links.verdicts.on_verdict(node, {**verdict, "epoch": 0 if node else driver.controller.epoch})
    assert cleared == expected


@pytest.fixture
async def restore_logging() -> AsyncIterator[None]:
    before = structlog.get_config()
    yield
    structlog.configure(**before)


async def test_reload_sets_the_log_level_of_current_and_future_ranks(supervisors, restore_logging) -> None:
    (file := supervisors.directory / "daemon.toml").write_text("")
    harness = Harness(supervisors.make(config=file))
    server = await harness.listen()
    ranks = [Child(*await asyncio.open_unix_connection(harness.path)) for _ in range(2)]
    for index, rank in enumerate(ranks):
        rank.send(RankHello(index, 11 + index, None))
        assert await rank.receive() == SetLogLevel("info")
    file.write_text("log_level = 'warning'\n")
    harness.links.loop.controller.core.policy = POLICY
    harness.supervisor._on_sighup()
    for rank in ranks:
        assert await rank.receive() == SetLogLevel("warning")
    late = Child(*await asyncio.open_unix_connection(harness.path))
    late.send(RankHello(2, 13, None))
    assert await late.receive() == SetLogLevel("warning"), "it was forked before the reload"
    commands = []
    harness.links.nodes.add(HEAD_NODE, NodeLink(commands.append))
    harness.execute(p.StartRank(0, 14, (0, 1), 2))
    assert [command.log_level for command in commands] == ["warning"]
    for rank in (*ranks, late):
        rank.close()
    await server.close()


@pytest.mark.parametrize("draining", [True, False])
async def test_stop_succeeds_even_if_notifying_systemd_fails(supervisors, draining: bool) -> None:
    """If the controller is already draining, it finishes the stop. Otherwise the supervisor exits at once."""
    events = start_recording(supervisor := supervisors.make())
    supervisor.links.loop.controller.stop_requested = draining
    supervisor.links.systemd.notify_stopping = Mock(side_effect=OverflowError("cannot convert infinity to integer"))
    supervisor._request_stop()
    assert events == [p.StopRequested(supervisor.settings.shutdown_timeout)]
    assert supervisor.links.loop.exit.done() is not draining


async def test_stop_before_the_controller_exists_exits_at_once(supervisors) -> None:
    supervisor = supervisors.make()
    supervisor._request_stop("the terminal was closed")
    result = supervisor.links.loop.exit.result()
    assert result.code == 0 and "the terminal was closed" in result.reason


async def test_events_before_the_controller_exists_reach_it_with_only_the_last_gpu_list(supervisors) -> None:
    supervisor, lists = supervisors.make(), [p.GpusSeen((p.GpuSeen(f"GPU-{index}", True),)) for index in range(2)]
    supervisor.links.loop.dispatch(lists[0])
    supervisor.plane.set_automation(False)
    supervisor.links.loop.dispatch(lists[1])
    assert not supervisor.plane.automation
    assert start_recording(supervisor) == [lists[1], p.AutomationSwitched(False)]


async def test_systemd_reload_ends_when_the_front_end_acknowledges(supervisors, socket_dir: Path) -> None:
    (file := socket_dir / "daemon.toml").write_text("max_waiting = 6\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(socket_dir / "notify"))
        manager.setblocking(False)
        harness = Harness(supervisor := supervisors.make(config=file))
        harness.links.loop.controller.core.policy = POLICY
        harness.links.systemd._notifier = SystemdNotifier(NotifyConfig(str(socket_dir / "notify")), ready=True)
        server, front_end = await harness.listen(), await harness.connect_frontend()

        async def wait_for_earlier_messages() -> None:
            front_end.send(p.FrontendMoved(5, ()))
            await asyncio.wait_for(harness.dispatched.get(), TIMEOUT_S)

        await wait_for_earlier_messages()
        for text, waiting in (("max_waiting = 7\n", 7), ("max_waiting = 8\n", 8)):
            file.write_text(text)
            supervisor._on_sighup()
            assert manager.recv(4096).decode().startswith("RELOADING=1\nMONOTONIC_USEC=")
            message = await front_end.receive()
            assert isinstance(message, FrontendSettings) and message.max_waiting == waiting
            await wait_for_earlier_messages()
            with pytest.raises(BlockingIOError):
                manager.recv(4096)
            front_end.send(SettingsApplied())
            assert await asyncio.wait_for(receive_notification(manager), TIMEOUT_S) == "READY=1"
        assert [event["event"] for event in harness.links.events.since(1)] == ["reloaded"] * 2

        file.write_text("max_waiting = -1\n")
        supervisor._on_sighup()
        assert manager.recv(4096).decode().startswith("RELOADING=1\n")
        assert manager.recv(4096).decode() == "READY=1", "a failed reload does not wait for the front end"
        front_end.close()
        await server.close()


async def receive_notification(manager: socket.socket) -> str:
    return (await asyncio.get_running_loop().sock_recv(manager, 4096)).decode()


async def test_controller_bug_exits_only_the_supervisor(supervisors, monkeypatch) -> None:
    """The supervisor exits without stopping its children, so that the master process can replace it."""
    start_recording(supervisor := supervisors.make(), Mock(side_effect=AssertionError("serving -> starting")))
    monkeypatch.setattr("os._exit", sys.exit)
    with pytest.raises(SystemExit) as raised:
        supervisor.links.loop.dispatch(p.Tick())
    assert raised.value.code == EXIT_INTERNAL_ERROR
    assert not supervisor.links.loop.exit.done()


async def test_failed_background_job_restarts_and_is_cancelled_on_exit(supervisors, monkeypatch):
    supervisor = supervisors.make()
    errors, running, cancelled = [MemoryError()], asyncio.Event(), asyncio.Event()

    async def classify(*_):
        if errors:
            raise errors.pop()
        running.set()
        try:
            await asyncio.Future()
        finally:
            cancelled.set()

    monkeypatch.setattr(CopyClassifier, "run", classify)
    monkeypatch.setattr("gc.freeze", lambda: None)  # other tests share this process
    run = asyncio.create_task(supervisor._serve())
    await asyncio.wait_for(running.wait(), TIMEOUT_S)
    assert not run.done()
    supervisor.links.loop.finish(p.Exit(0, "requested"))
    assert await asyncio.wait_for(run, TIMEOUT_S) == p.Exit(0, "requested")
    await asyncio.wait_for(cancelled.wait(), TIMEOUT_S)
