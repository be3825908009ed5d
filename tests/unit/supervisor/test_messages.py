"""What the supervisor and the front end tell each other, over a real socket, as the controller sees it."""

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
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.health import HealthView
from elastic_daemon.controller.membership import Status
from elastic_daemon.master.process import EXIT_INTERNAL_ERROR
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.supervisor.http_servers import HttpServers
from elastic_daemon.supervisor.process import Supervisor, make_fork_rank
from elastic_daemon.supervisor.reload import TerminalMonitor
from elastic_daemon.watchdog_link.link import WatchdogLink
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
TOLD: Decoder[ToRank | ToFrontend] = Decoder(ToRank | ToFrontend)
SNAPSHOT = p.MembershipSnapshot(5, Status.OK, "", ((0, 11), (1, 12)), ())


class Heard(Supervisor):
    """A supervisor whose controller only listens."""

    def __init__(self, sources: SettingsSources | None = None) -> None:
        super().__init__(sources.load().settings if sources is not None else Settings(), sources)
        self.told: asyncio.Queue[p.Event] = asyncio.Queue()
        self._terminal = TerminalMonitor(lambda: False, sighup_ignored=False)
        self._master = SimpleNamespace(disable_upgrades=lambda _: None)
        self._frontend.add_ready_response(11, "response of 11")
        self._frontend.add_ready_response(12, "response of 12")

    def dispatch_event(self, event: p.Event, at: float | None = None) -> None:
        self.told.put_nowait(event)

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

    def say(self, message: object) -> None:
        self._writer.write(encode(message))

    async def hear(self) -> ToRank | ToFrontend | None:
        return TOLD.decode(await asyncio.wait_for(self._reader.readline(), TIMEOUT_S))

    def close(self) -> None:
        self._writer.close()


@pytest.fixture
async def pair(clean_environment: None, socket_dir: Path) -> AsyncIterator[tuple[Heard, Child]]:
    supervisor, path = Heard(), str(socket_dir / "control.sock")
    server = await supervisor.listen(path)
    front_end = Child(*await asyncio.open_unix_connection(path))
    front_end.say(FrontendHello())
    yield supervisor, front_end
    front_end.close()
    await server.close()


async def test_membership_says_who_drains(pair: tuple[Heard, Child]) -> None:
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    responses = {11: "response of 11", 12: "response of 12"}
    first = Membership(5, True, True, "", {11: 0, 12: 1}, responses)
    assert await front_end.hear() == first
    supervisor.publish(replace(SNAPSHOT, draining=((1, 12),)))
    assert await front_end.hear() == replace(first, draining=frozenset({12}))


async def test_moved_requests_are_reported_and_counted(pair: tuple[Heard, Child]) -> None:
    supervisor, front_end = pair
    front_end.say(RequestsMoved(1, 3))
    front_end.say(p.FrontendMoved(5, (12, 13)))
    assert await asyncio.wait_for(supervisor.told.get(), TIMEOUT_S) == p.FrontendMoved(5, (12, 13))
    moves = [event for event in supervisor.events.since(0) if event["event"] == "requests_moved"]
    assert [(event["rank"], event["count"]) for event in moves] == [(1, 3)]
    metrics = supervisor.metrics.render(HealthView(None, "m", 4, 0, {}, {}, 0.0))
    assert 'elastic_requests_preserved_total{how="moved"} 3.0' in metrics


async def test_a_rank_is_introduced_to_the_front_end_before_it_counts(pair: tuple[Heard, Child]) -> None:
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    ready = p.RankReady(2, 13, 1, ((0, 1),))
    for message in (RankHello(2, 13, None), EngineHandshake("response of 13"), ready):
        rank.say(message)
    assert await asyncio.wait_for(supervisor.told.get(), TIMEOUT_S) == ready
    supervisor.publish(p.MembershipSnapshot(6, Status.OK, "", ((2, 13),), ()))
    assert await front_end.hear() == Membership(6, True, True, "", {13: 2}, {13: "response of 13"})
    rank.close()


async def test_the_error_of_a_rank_is_its_end_for_the_front_end(pair: tuple[Heard, Child]) -> None:
    """Before the controller hears of it, which has the group changed."""
    supervisor, front_end = pair
    rank = Child(*await asyncio.open_unix_connection(supervisor.path))
    failed = p.RankFailed(1, 12, "ValueError: a defect", by_device=False)
    rank.say(RankHello(1, 12, None))
    rank.say(failed)
    assert await asyncio.wait_for(supervisor.told.get(), TIMEOUT_S) == failed
    assert await front_end.hear() == RankExitCause(12, crashed=True)
    rank.close()


async def test_a_bad_gpu_takes_back_the_crash_of_its_rank(pair):
    supervisor, front_end = pair
    supervisor.publish(SNAPSHOT)
    await front_end.hear()
    supervisor._frontend.report_exit_cause((1, 12), "AcceleratorError: CUDA error: unspecified launch failure")
    supervisor.clear_suspicion(12)
    assert [await front_end.hear(), await front_end.hear()] == [RankExitCause(12, True), RankExitCause(12, False)]


@pytest.mark.parametrize("host", ["", "@far"], ids=["here", "on a further host"])
@pytest.mark.parametrize("says_why", [True, False])
@pytest.mark.parametrize(("gpu", "late_s", "acquitted"), [(1, 1.0, {2, 5}), (1, 61.0, {5}), (2, 1.0, {3})])
async def test_so_it_does_when_the_rank_has_started_again(
    clean_environment, tmp_path, host, says_why, gpu, late_s, acquitted
):
    supervisor, heard = Supervisor(Settings(runtime_dir=tmp_path)), set()
    supervisor._gpus = GpuPool([f"GPU-{index}{host}" for index in range(4)], 1, 0.0)
    shell = Shell(replace(POLICY, restore=True), supervisor._gpus).serve()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._controller, supervisor._watchdog = shell.controller, WatchdogLink(supervisor.settings, supervisor)
    supervisor._execute, supervisor._frontend.report_gpu_fault = shell.actions.extend, heard.add
    clock = SimpleNamespace(monotonic=lambda: shell.now, time=lambda: shell.now)
    for module in ("supervisor.process", "watchdog_link.handler"):
        clean_environment.setattr(f"elastic_daemon.{module}.time", clock)
    supervisor.dispatch_event(
        p.RankFailed(1, 2, "CUDA error", True) if says_why else p.RankExited(1, 2, "killed by SIGABRT")
    )
    shell.recover(0, 2, 3).send(p.Tick(), after=late_s)
    assert shell.incarnation(1) == 5
    supervisor._watchdog.on_remote_verdict(
        {"id": "1", "gpu": f"GPU-{gpu}{host}", "verdict": "exclude", "act": True, "at": shell.now}
    )
    assert heard == acquitted


@pytest.fixture
async def log_level() -> AsyncIterator[None]:
    """What a test changes is as before after it."""
    before = structlog.get_config()
    yield
    structlog.configure(**before)


async def test_a_reload_changes_the_log_level_of_all_ranks_those_to_come_too(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path, log_level: None
) -> None:
    (file := socket_dir / "daemon.toml").write_text("")
    supervisor = Heard(SettingsSources({"config": file}, {}))
    with socket.socket() as listener:
        supervisor._http = HttpServers(nowhere, nowhere, [listener], supervisor.settings, BackgroundTasks(pytest.fail))  # type: ignore[arg-type]
        server = await supervisor.listen(path := str(socket_dir / "control.sock"))
        ranks = [Child(*await asyncio.open_unix_connection(path)) for _ in range(2)]
        for number, rank in enumerate(ranks):
            rank.say(RankHello(number, 11 + number, None))
            assert await rank.hear() == SetLogLevel("info")
        file.write_text("log_level = 'warning'\n")
        supervisor._on_sighup()
        for rank in ranks:
            assert await rank.hear() == SetLogLevel("warning")
        late = Child(*await asyncio.open_unix_connection(path))
        late.say(RankHello(2, 13, None))
        assert await late.hear() == SetLogLevel("warning"), "it was forked before the reload"
        start = p.StartRank(0, 14, (0, 1), 2)
        runtime = RuntimeDir(socket_dir)
        assert make_fork_rank(start, supervisor.settings, runtime).log_level == "warning"
        runtime.close()
        for rank in (*ranks, late):
            rank.close()
        await server.close()


@pytest.mark.parametrize("heard", [True, False])
async def test_a_stop_ends_the_daemon_whatever_comes_of_telling_others(
    clean_environment: pytest.MonkeyPatch, heard: bool
) -> None:
    """`heard`: whether the controller has taken it in before something went wrong."""
    supervisor = Heard()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._controller = SimpleNamespace(stop_requested=heard)  # type: ignore[assignment]

    def fails(_: float) -> None:
        raise OverflowError("cannot convert float infinity to integer")

    clean_environment.setattr(supervisor.service, "notify_stopping", fails)
    supervisor._request_stop()
    assert supervisor.told.get_nowait() == p.StopRequested(supervisor.settings.shutdown_timeout)
    assert supervisor._exit.done() is not heard


async def test_who_is_stopped_before_there_is_anything_to_control_ends_at_once(
    clean_environment: pytest.MonkeyPatch,
) -> None:
    supervisor = Heard()
    supervisor._exit = asyncio.get_running_loop().create_future()
    supervisor._request_stop("the terminal was closed")
    assert supervisor._exit.result() == p.Exit(0, "stopped while starting: the terminal was closed")


class Serves:
    """A controller, as far as the service manager is told of it."""

    status, reason = Status.OK, ""

    def describe(self) -> str:
        return "serving"


async def test_a_reload_is_over_for_systemd_when_the_front_end_goes_by_it(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path
) -> None:
    (file := socket_dir / "daemon.toml").write_text("max_waiting = 6\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, socket.socket() as listener:
        manager.bind(str(socket_dir / "notify"))
        manager.setblocking(False)
        supervisor = Heard(SettingsSources({"config": file}, {}))
        supervisor.service.notifier = SystemdNotifier(NotifyConfig(str(socket_dir / "notify")))
        supervisor._http = HttpServers(nowhere, nowhere, [listener], supervisor.settings, BackgroundTasks(pytest.fail))  # type: ignore[arg-type]
        server = await supervisor.listen(path := str(socket_dir / "control.sock"))
        front_end = Child(*await asyncio.open_unix_connection(path))
        front_end.say(FrontendHello())
        supervisor.service.tick(Serves())
        assert "READY=1" in manager.recv(4096).decode().split("\n"), "of the start"
        supervisor.publish(SNAPSHOT)
        await front_end.hear()  # it is known

        for text, waiting in (("max_waiting = 7\n", 7), ("max_waiting = 8\n", 8)):
            file.write_text(text)
            supervisor._on_sighup()
            assert manager.recv(4096).decode().startswith("RELOADING=1\nMONOTONIC_USEC=")
            told = await front_end.hear()
            assert isinstance(told, FrontendSettings) and told.max_waiting == waiting
            front_end.say(p.FrontendMoved(5, ()))
            await asyncio.wait_for(supervisor.told.get(), TIMEOUT_S)
            with pytest.raises(BlockingIOError):
                manager.recv(4096)
            front_end.say(SettingsApplied())
            assert await asyncio.wait_for(read(manager), TIMEOUT_S) == "READY=1"
        assert [event["event"] for event in supervisor.events.since(0)] == ["reloaded"] * 2

        file.write_text("max_waiting = -1\n")
        supervisor._on_sighup()
        assert manager.recv(4096).decode().startswith("RELOADING=1\n")
        assert manager.recv(4096).decode() == "READY=1", "nothing has changed: nobody is waited for"
        front_end.close()
        await server.close()


async def test_a_front_end_that_has_missed_a_reload_hears_of_it_from_the_next_supervisor(
    clean_environment: pytest.MonkeyPatch, socket_dir: Path
) -> None:
    supervisor = Heard()
    supervisor._restore_snapshot(
        SimpleNamespace(controller=SimpleNamespace(ranks=()), settings=Settings(max_waiting=7))
    )
    supervisor.publish(SNAPSHOT)
    server = await supervisor.listen(path := str(socket_dir / "control.sock"))
    front_end = Child(*await asyncio.open_unix_connection(path))
    front_end.say(FrontendHello())
    told = await front_end.hear()
    assert isinstance(told, FrontendSettings) and told.max_waiting == 7
    front_end.close()
    await server.close()


async def nowhere(*_: object) -> None:
    """An application that nobody asks."""


async def read(manager: socket.socket) -> str:
    return (await asyncio.get_running_loop().sock_recv(manager, 4096)).decode()


async def test_a_defect_of_the_controller_is_the_end_of_this_supervisor_alone(
    clean_environment: pytest.MonkeyPatch,
) -> None:
    """It ends at once, and ends nobody else: the keeper starts another one."""
    supervisor = Supervisor(Settings())
    supervisor._exit = asyncio.get_running_loop().create_future()

    def fails(_event: p.Event, _now: float) -> None:
        raise AssertionError("serving -> starting")

    def ends(status: int) -> None:
        raise SystemExit(status)

    supervisor._controller = SimpleNamespace(handle=fails)  # type: ignore[assignment]
    clean_environment.setattr("os._exit", ends)
    with pytest.raises(SystemExit) as ended:
        supervisor.dispatch_event(p.Tick())
    assert ended.value.code == EXIT_INTERNAL_ERROR
    assert not supervisor._exit.done()


async def test_a_chore_that_fails_begins_again_and_ends_with_the_control_loop(clean_environment):
    supervisor = Heard()
    supervisor._exit, supervisor._runtime = asyncio.get_running_loop().create_future(), None
    errors, works, ended = [MemoryError()], asyncio.Event(), asyncio.Event()

    async def evict(_):
        if errors:
            raise errors.pop()
        works.set()
        try:
            await asyncio.Future()
        finally:
            ended.set()

    clean_environment.setattr("elastic_daemon.supervisor.copy_eviction.HostCopyEvictor.run", evict)
    clean_environment.setattr("gc.freeze", lambda: None)  # other tests share this process
    supervising = asyncio.create_task(supervisor._run_until_exit(None))
    await asyncio.wait_for(works.wait(), TIMEOUT_S)
    assert not supervising.done()
    supervisor._finish(p.Exit(0, "asked to"))
    assert await asyncio.wait_for(supervising, TIMEOUT_S) == p.Exit(0, "asked to")
    await asyncio.wait_for(ended.wait(), TIMEOUT_S)
