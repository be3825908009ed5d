"""The supervisor's message handling, with fake children on a real socket and a fake controller."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import Status
from elastic_daemon.head.master.process import EXIT_INTERNAL_ERROR
from elastic_daemon.head.supervisor.child_launcher import make_fork_rank
from elastic_daemon.head.supervisor.http_servers import HttpServers
from elastic_daemon.head.supervisor.process import Supervisor
from elastic_daemon.head.supervisor.reload import TerminalMonitor
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.node.watchdog.link import WatchdogLink
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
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
from elastic_daemon.wire.rank_messages import EngineHandshake, RankHello, SetLogLevel, ToRank
from tests.unit.controller.driver import POLICY, Shell
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier

TIMEOUT_S = 10.0
TO_CHILD: Decoder[ToRank | ToFrontend] = Decoder(ToRank | ToFrontend)
SNAPSHOT = p.MembershipSnapshot(5, Status.OK, "", ((0, 11), (1, 12)), ())
NO_SOURCES = SettingsSources({}, {})


class RecordingSupervisor(Supervisor):
    """Queues events in `dispatched` instead of passing them to a controller."""

    def __init__(self, sources: SettingsSources = NO_SOURCES) -> None:
        super().__init__(sources.load().settings, sources)
        self.dispatched: asyncio.Queue[p.Event] = asyncio.Queue()
        self._terminal = TerminalMonitor(lambda: False, sighup_ignored=False)
        self._master = SimpleNamespace(disable_upgrades=lambda _: None)
        self._frontend.add_ready_response(11, "response of 11")
        self._frontend.add_ready_response(12, "response of 12")

    def dispatch_event(self, event: p.Event, at: float | None = None) -> None:
        self.dispatched.put_nowait(event)

    def publish(self, snapshot: p.MembershipSnapshot) -> None:
        self._execute((p.Publish(snapshot),))

    async def listen(self, path: str) -> ControlServer:
        self.path = path
        server = ControlServer(self._ranks, self._frontend)
        await server.start(path)
        return server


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
async def pair(clean_environment: None, socket_dir: Path) -> AsyncIterator[tuple[RecordingSupervisor, Child]]:
    supervisor, path = RecordingSupervisor(), str(socket_dir / "control.sock")
    server = await supervisor.listen(path)
    front_end = Child(*await asyncio.open_unix_connection(path))
    front_end.send(FrontendHello())
    yield supervisor, front_end
    front_end.close()
    await server.close()


async def test_membership_lists_draining_ranks(pair: tuple[RecordingSupervisor, Child]) -> None:
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    responses = {11: "response of 11", 12: "response of 12"}
    first = Membership(5, True, True, "", {11: 0, 12: 1}, responses)
    assert await front_end.receive() == first
    supervisor.publish(replace(SNAPSHOT, draining=((1, 12),)))
    assert await front_end.receive() == replace(first, draining=frozenset({12}))


async def test_moved_requests_are_reported_and_counted(pair: tuple[RecordingSupervisor, Child]) -> None:
    supervisor, front_end = pair
    front_end.send(RequestsMoved(1, 3))
    front_end.send(p.FrontendMoved(5, (12, 13)))
    assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == p.FrontendMoved(5, (12, 13))
    moves = [event for event in supervisor.events.since(0) if event["event"] == "requests_moved"]
    assert [(event["rank"], event["count"]) for event in moves] == [(1, 3)]
    metrics = supervisor.metrics.render(HealthView(None, "m", 4, 0, {}, {}, 0.0))
    assert 'elastic_requests_preserved_total{how="moved"} 3.0' in metrics


async def test_handshake_is_forwarded_in_the_membership(pair: tuple[RecordingSupervisor, Child]) -> None:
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
    pair: tuple[RecordingSupervisor, Child],
) -> None:
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    rank.send(RankHello(1, 12, None))
    assert isinstance(await rank.receive(), SetLogLevel)

    async def relay(sender: Child, event: p.Event, action: p.Action, receiver: Child) -> object:
        sender.send(event)
        assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == event
        supervisor._execute((action,))
        return await receiver.receive()

    check, finished = p.CheckIntegrity(1, 5, 2), p.CheckFinished(7)
    assert await relay(front_end, p.CheckRequested(7), check, rank) == check
    assert await relay(rank, p.RankChecked(1, 12, 5, 2, 4.0, 0.1, ()), finished, front_end) == finished
    corrupted = p.RankCorrupted(1, 12, 5, 1, 0, ("w2",), ((0, 1),), False, 1e9)
    membership = await relay(rank, corrupted, p.Publish(replace(SNAPSHOT, cache_generation=1)), front_end)
    assert isinstance(membership, Membership) and membership.cache_generation == 1
    rank.close()


async def test_rank_failure_is_reported_as_a_crash(pair: tuple[RecordingSupervisor, Child]) -> None:
    """The report precedes the controller's event, which changes the membership."""
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    failed = p.RankFailed(1, 12, "ValueError: a defect", by_device=False)
    rank.send(RankHello(1, 12, None))
    rank.send(failed)
    assert await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S) == failed
    assert await front_end.receive() == RankExitCause(12, crashed=True)
    rank.close()


async def test_requests_are_not_blamed_for_a_corrupted_rank(pair: tuple[RecordingSupervisor, Child]) -> None:
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    await front_end.receive()
    killed: list[p.KillRank] = []
    supervisor._launcher = SimpleNamespace(kill_rank=killed.append)
    supervisor._execute((kill := p.KillRank(1, 12, "its weights have changed", corrupted=True),))
    assert killed == [kill] and await front_end.receive() == RankExitCause(12, crashed=False)


async def test_gpu_fault_retracts_a_crash_report(pair):
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    await front_end.receive()
    supervisor._frontend.report_exit_cause((1, 12), "AcceleratorError: CUDA error: unspecified launch failure")
    supervisor.clear_suspicion(12)
    assert [await front_end.receive(), await front_end.receive()] == [RankExitCause(12, True), RankExitCause(12, False)]


@pytest.mark.parametrize("host", ["", "@far"], ids=["head node", "worker node"])
@pytest.mark.parametrize("reports_error", [True, False])
@pytest.mark.parametrize(("gpu", "late_s", "expected"), [(1, 1.0, {2, 5}), (1, 61.0, {5}), (2, 1.0, {3})])
async def test_late_gpu_verdict_clears_the_incarnations_that_ran_on_it(
    clean_environment, tmp_path, host, reports_error, gpu, late_s, expected
):
    supervisor, cleared = Supervisor(Settings(runtime_dir=tmp_path), NO_SOURCES), set()
    supervisor._gpus = GpuPool([f"GPU-{index}{host}" for index in range(4)], 1, 0.0)
    driver = Shell(replace(POLICY, restore=True), supervisor._gpus).serve()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._controller, supervisor._watchdog = driver.controller, WatchdogLink(supervisor.settings, supervisor)
    supervisor._execute, supervisor._frontend.report_gpu_fault = driver.actions.extend, cleared.add
    clock = SimpleNamespace(monotonic=lambda: driver.now, time=lambda: driver.now)
    for module in ("supervisor.process", "watchdog_link.handler"):
        clean_environment.setattr(f"elastic_daemon.{module}.time", clock)
    supervisor.dispatch_event(
        p.RankFailed(1, 2, "CUDA error", True) if reports_error else p.RankExited(1, 2, "killed by SIGABRT")
    )
    driver.recover(0, 2, 3).send(p.Tick(), after=late_s)
    assert driver.incarnation(1) == 5
    supervisor._watchdog.on_remote_verdict(
        {"id": "1", "gpu": f"GPU-{gpu}{host}", "verdict": "exclude", "act": True, "at": driver.now}
    )
    assert cleared == expected


@pytest.fixture
async def restore_logging() -> AsyncIterator[None]:
    before = structlog.get_config()
    yield
    structlog.configure(**before)


async def test_reload_sets_the_log_level_of_current_and_future_ranks(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path, restore_logging: None
) -> None:
    (file := socket_dir / "daemon.toml").write_text("")
    supervisor = RecordingSupervisor(SettingsSources({"config": file}, {}))
    with socket.socket() as listener:
        supervisor._http = HttpServers(
            unused_app, unused_app, [listener], supervisor.settings, BackgroundTasks(pytest.fail)
        )  # type: ignore[arg-type]
        server = await supervisor.listen(path := str(socket_dir / "control.sock"))
        ranks = [Child(*await asyncio.open_unix_connection(path)) for _ in range(2)]
        for index, rank in enumerate(ranks):
            rank.send(RankHello(index, 11 + index, None))
            assert await rank.receive() == SetLogLevel("info")
        file.write_text("log_level = 'warning'\n")
        supervisor._on_sighup()
        for rank in ranks:
            assert await rank.receive() == SetLogLevel("warning")
        late = Child(*await asyncio.open_unix_connection(path))
        late.send(RankHello(2, 13, None))
        assert await late.receive() == SetLogLevel("warning"), "it was forked before the reload"
        start = p.StartRank(0, 14, (0, 1), 2)
        runtime = RuntimeDir(socket_dir)
        assert make_fork_rank(start, supervisor.settings, runtime).log_level == "warning"
        runtime.close()
        for rank in (*ranks, late):
            rank.close()
        await server.close()


@pytest.mark.parametrize("draining", [True, False])
async def test_stop_succeeds_even_if_notifying_systemd_fails(
    clean_environment: pytest.MonkeyPatch, draining: bool
) -> None:
    """If the controller is already draining, it finishes the stop. Otherwise the supervisor exits at once."""
    supervisor = RecordingSupervisor()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._controller = SimpleNamespace(stop_requested=draining)  # type: ignore[assignment]

    def fail(_: float) -> None:
        raise OverflowError("cannot convert float infinity to integer")

    clean_environment.setattr(supervisor._systemd, "notify_stopping", fail)
    supervisor._request_stop()
    assert supervisor.dispatched.get_nowait() == p.StopRequested(supervisor.settings.shutdown_timeout)
    assert supervisor._exit.done() is not draining


async def test_stop_before_the_controller_exists_exits_at_once(
    clean_environment: pytest.MonkeyPatch,
) -> None:
    supervisor = RecordingSupervisor()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._request_stop("the terminal was closed")
    result = supervisor._exit.result()
    assert result.code == 0 and "the terminal was closed" in result.reason


class ServingController:
    status, reason = Status.OK, ""

    def describe(self) -> str:
        return "serving"


async def test_systemd_reload_ends_when_the_front_end_acknowledges(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path
) -> None:
    (file := socket_dir / "daemon.toml").write_text("max_waiting = 6\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, socket.socket() as listener:
        manager.bind(str(socket_dir / "notify"))
        manager.setblocking(False)
        supervisor = RecordingSupervisor(SettingsSources({"config": file}, {}))
        supervisor._systemd.notifier = SystemdNotifier(NotifyConfig(str(socket_dir / "notify")))
        supervisor._http = HttpServers(
            unused_app, unused_app, [listener], supervisor.settings, BackgroundTasks(pytest.fail)
        )  # type: ignore[arg-type]
        server = await supervisor.listen(path := str(socket_dir / "control.sock"))
        front_end = Child(*await asyncio.open_unix_connection(path))
        front_end.send(FrontendHello())
        supervisor._systemd.tick(ServingController())
        assert "READY=1" in manager.recv(4096).decode().split("\n"), "startup is complete"
        supervisor.publish(SNAPSHOT)
        await front_end.receive()  # the front end is now connected

        for text, waiting in (("max_waiting = 7\n", 7), ("max_waiting = 8\n", 8)):
            file.write_text(text)
            supervisor._on_sighup()
            assert manager.recv(4096).decode().startswith("RELOADING=1\nMONOTONIC_USEC=")
            message = await front_end.receive()
            assert isinstance(message, FrontendSettings) and message.max_waiting == waiting
            front_end.send(p.FrontendMoved(5, ()))
            await asyncio.wait_for(supervisor.dispatched.get(), TIMEOUT_S)
            with pytest.raises(BlockingIOError):
                manager.recv(4096)
            front_end.send(SettingsApplied())
            assert await asyncio.wait_for(receive_notification(manager), TIMEOUT_S) == "READY=1"
        assert [event["event"] for event in supervisor.events.since(0)] == ["reloaded"] * 2

        file.write_text("max_waiting = -1\n")
        supervisor._on_sighup()
        assert manager.recv(4096).decode().startswith("RELOADING=1\n")
        assert manager.recv(4096).decode() == "READY=1", "a failed reload does not wait for the front end"
        front_end.close()
        await server.close()


async def test_new_supervisor_resends_the_reloaded_settings(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path
) -> None:
    supervisor = RecordingSupervisor()
    supervisor._restore_snapshot(
        SimpleNamespace(
            controller=SimpleNamespace(ranks=(), served=True, stop_by=None), settings=Settings(max_waiting=7)
        )
    )
    supervisor.publish(SNAPSHOT)
    server = await supervisor.listen(path := str(socket_dir / "control.sock"))
    front_end = Child(*await asyncio.open_unix_connection(path))
    front_end.send(FrontendHello())
    message = await front_end.receive()
    assert isinstance(message, FrontendSettings) and message.max_waiting == 7
    front_end.close()
    await server.close()


async def unused_app(*_: object) -> None:
    """An ASGI app that is never called."""


async def receive_notification(manager: socket.socket) -> str:
    return (await asyncio.get_running_loop().sock_recv(manager, 4096)).decode()


async def test_controller_bug_exits_only_the_supervisor(
    clean_environment: pytest.MonkeyPatch,
) -> None:
    """The supervisor exits without stopping its children, so that the master process can replace it."""
    supervisor = Supervisor(Settings(), NO_SOURCES)
    supervisor._exit = asyncio.get_running_loop().create_future()

    def fail(_event: p.Event, _now: float) -> None:
        raise AssertionError("serving -> starting")

    def fake_exit(status: int) -> None:
        raise SystemExit(status)

    supervisor._controller = SimpleNamespace(handle=fail)  # type: ignore[assignment]
    clean_environment.setattr("os._exit", fake_exit)
    with pytest.raises(SystemExit) as raised:
        supervisor.dispatch_event(p.Tick())
    assert raised.value.code == EXIT_INTERNAL_ERROR
    assert not supervisor._exit.done()


async def test_failed_background_job_restarts_and_is_cancelled_on_exit(clean_environment):
    supervisor = RecordingSupervisor()
    supervisor._exit, supervisor._runtime = asyncio.get_running_loop().create_future(), None
    errors, running, cancelled = [MemoryError()], asyncio.Event(), asyncio.Event()

    async def evict(_):
        if errors:
            raise errors.pop()
        running.set()
        try:
            await asyncio.Future()
        finally:
            cancelled.set()

    clean_environment.setattr("elastic_daemon.head.supervisor.copy_eviction.HostCopyEvictor.run", evict)
    clean_environment.setattr("gc.freeze", lambda: None)  # other tests share this process
    run = asyncio.create_task(supervisor._run_until_exit(None))
    await asyncio.wait_for(running.wait(), TIMEOUT_S)
    assert not run.done()
    supervisor._finish(p.Exit(0, "requested"))
    assert await asyncio.wait_for(run, TIMEOUT_S) == p.Exit(0, "requested")
    await asyncio.wait_for(cancelled.wait(), TIMEOUT_S)
