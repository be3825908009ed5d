"""Further hosts as the supervisor handles them: who may take part, who is silent, and what is known of their ranks."""

from __future__ import annotations

import asyncio
import base64
import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon import __version__
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.multinode.agent import Agent as RealAgent
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.supervisor.nodes import (
    ESSENTIAL_NODE_TIMEOUT_S,
    MISSING_PAGE_TIMEOUT_S,
    NODE_TIMEOUT_S,
    JoinRequirements,
    WorkerNodes,
    get_daemon_id,
)
from elastic_daemon.supervisor.process import Supervisor
from elastic_daemon.supervisor.rank_link import make_exit_event
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.vllm_compat.checkpoint.identity import compute_content_digest
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ForkRank, ModelInfo
from tests.support.certificates import make_hosts_key
from tests.support.documents import ROOT
from watchdog.heartbeat.layout import PageInvalid, Phase, ProcessState
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.remote_page import export_page, page_shows_compiling, write_page_copy
from watchdog.heartbeat.writer import HeartbeatWriter, page_path

BUNDLED = ROOT / "elastic_daemon" / "models" / "tiny_moe"
JUDGED = ModelInfo("tiny-moe", 16, 8)
TERMS = JoinRequirements("life", Configure((), 4, 4, 1, Device.CPU, 1), JUDGED, "files")
ORDER = ForkRank(2, 7, (0, 1, 2, 3), 8, 1, ("GPU-1@b",), "info", "", "", "", "", None, "", "")


class Agent(AgentPeer):
    """One that notes what it is told."""

    def __init__(self, host: str = "b", *ranks: m.RemoteRank, release: str = __version__, life: str = "") -> None:
        self.hello = m.AgentHello(host, release, ("cpu-0", "cpu-1"), ranks, life, 4711)
        self.told: list[m.ToAgent] = []
        self.closed = False

    def send(self, message: m.ToAgent) -> None:
        self.told.append(message)

    def close(self) -> None:
        self.closed = True


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


TWO_HOSTS: dict[str, Any] = {
    "data_parallel_size": 4, "local_ranks": 2, "hosts_listen": "10.0.0.1:7700", "hosts_key": "hosts.pem"
}  # fmt: skip


class World:
    def __init__(self, pages: Path, clock: Clock) -> None:
        self.clock = clock
        self.events = EventLog()
        self.told: list[p.Event] = []
        self.hosts = WorkerNodes(self.events, self._tell, pages)
        self.hosts.on_rank_exit = lambda identity, ending: self._tell(make_exit_event(identity, ending))
        self.hosts.add_remote_gpus(p.GpusSeen((p.GpuSeen("GPU-1", True),)))

    def _tell(self, event: p.Event) -> None:
        self.told.append(self.hosts.add_remote_gpus(event) if isinstance(event, p.GpusSeen) else event)

    def join(self, agent: Agent) -> Agent:
        self.hosts.accept_joins(TERMS)
        self.hosts.on_connect(agent)
        self.hosts.on_message(agent, m.AgentReady(JUDGED, "files", ()))
        return agent

    def look(self, after_s: float) -> None:
        """As the control loop does, which is never late."""
        for _ in range(int(after_s / 0.25)):
            self.clock.now += 0.25
            self.hosts.check_timeouts(self.clock.now)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    clock = Clock()
    monkeypatch.setattr("elastic_daemon.supervisor.nodes.time", clock)
    return World(tmp_path, clock)


def test_gpus_of_a_host_come_and_go_with_it(world: World) -> None:
    agent = world.join(Agent())
    seen = world.told[-1]
    assert isinstance(seen, p.GpusSeen)
    assert [gpu.uuid for gpu in seen.gpus] == ["GPU-1", "cpu-0@b", "cpu-1@b"]
    world.hosts.on_disconnect(agent)
    assert world.told[-1] == p.GpusSeen((p.GpuSeen("GPU-1", True),))


async def test_a_host_is_waited_for_while_its_download_gets_on(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async def after(seconds: float) -> None:
        world.clock.now += seconds
        for _ in range(5):
            await asyncio.sleep(0)

    monkeypatch.setattr(asyncio.get_running_loop(), "time", world.clock.monotonic)
    said, agent = [], Agent()
    world.hosts.on_download = said.append
    world.hosts.accept_joins(TERMS)
    world.hosts.on_connect(agent)
    waiting = asyncio.create_task(world.hosts.wait_for_capacity(2, 300))
    await after(0)
    await after(200)
    world.hosts.on_message(agent, DownloadProgress("acme/model", 2 * 10**9, 61 * 10**9))
    await after(0)
    await after(299)
    assert not waiting.done()
    await after(2)
    assert waiting.done()
    assert said == ["host b is downloading acme/model: 2.0 of 61.0 GB"]


def test_a_rank_starts_where_its_gpu_is(world: World) -> None:
    agent = world.join(Agent())
    assert not world.hosts.start_rank(("GPU-1",), ORDER)
    assert not world.hosts.start_rank((), ORDER)
    assert world.hosts.start_rank(("cpu-1@b",), ORDER)
    assert agent.told[-1] == m.StartRemoteRank(replace(ORDER, gpus=("cpu-1",)), ("cpu-1",))
    assert world.hosts.rank_nodes == {(2, 7): "b"}
    assert world.hosts.get_store_address((2, 7)) == ("127.0.0.1", 4711)
    world.hosts.on_message(agent, m.RankForked(m.RemoteRank(2, 7, (99,))))
    assert world.hosts.pids == {(2, 7): (99,)}
    world.hosts.on_message(agent, m.RemoteRankExited(2, 7, "killed by SIGKILL"))
    assert world.told[-1] == p.RankExited(2, 7, "process ended: killed by SIGKILL")
    world.hosts.on_disconnect(agent)
    assert world.hosts.start_rank(("cpu-1@b",), ORDER)
    assert isinstance(world.told[-1], p.RankFailed)


def test_a_silent_host_is_lost_with_all_its_ranks_at_once(world: World) -> None:
    agent = world.join(Agent())
    world.hosts.start_rank(("cpu-0@b",), ORDER)
    world.look(NODE_TIMEOUT_S - 0.25)
    world.hosts.on_message(agent, m.AgentHeartbeat({}))
    world.look(NODE_TIMEOUT_S - 0.25)
    assert not agent.closed
    world.look(0.75)
    assert agent.closed
    (lost,) = [event for event in world.told if isinstance(event, p.HostLost)]
    assert lost.ranks == ((2, 7),)
    world.hosts.on_message(agent, m.RemoteRankExited(2, 7, None))
    assert len([event for event in world.told if isinstance(event, p.RankExited)]) == 0


def two_of_which_one_is_needed(world):
    """Each has a rank."""
    agents = world.join(Agent("b")), world.join(Agent("c"))
    world.hosts.start_rank(("cpu-0@b",), ORDER)
    world.hosts.start_rank(("cpu-0@c",), replace(ORDER, rank=3, incarnation=8))
    world.hosts.can_serve_without = lambda ranks: len(ranks) < 2
    return agents


def test_hosts_that_are_needed_are_waited_for_but_not_for_ever(world: World) -> None:
    agents = two_of_which_one_is_needed(world)
    world.look(ESSENTIAL_NODE_TIMEOUT_S)
    assert not any(agent.closed for agent in agents)
    assert [event["host"] for event in world.events.since(0) if event["event"] == "host_silent"] == ["b", "c"]
    world.look(0.25)
    assert all(agent.closed for agent in agents)


def test_a_host_that_is_needed_is_waited_for_until_tcp_sends_again_after_ten_seconds(world: World) -> None:
    agents = two_of_which_one_is_needed(world)
    pause_s = silent_s = 0.22  # in a local network
    while silent_s < 10:
        pause_s *= 2
        silent_s += pause_s
    world.look(silent_s)
    assert not any(agent.closed for agent in agents)


@pytest.mark.parametrize(("later_s", "is_lost"), [(NODE_TIMEOUT_S, False), (NODE_TIMEOUT_S + 0.25, True)])
def test_hosts_that_were_cut_off_together_come_back_one_after_the_other(world: World, later_s, is_lost) -> None:
    first, second = two_of_which_one_is_needed(world)
    world.look(5)
    for _ in range(int(later_s / 0.25)):
        world.hosts.on_message(first, m.AgentHeartbeat({}))
        world.look(0.25)
    assert (first.closed, second.closed) == (False, is_lost)


def test_a_fence_does_not_wait_for_a_host_that_is_needed(world: World) -> None:
    """Ranks here would not be told of it, and be given up."""
    agents = two_of_which_one_is_needed(world)
    world.look(3)
    world.hosts.fence_epoch(5)
    world.look(0.25)
    assert all(agent.closed for agent in agents)


def test_the_watchdog_is_told_that_the_pages_of_a_quiet_host_are_old(world: World, tmp_path: Path) -> None:
    agent = world.join(Agent())
    world.hosts.start_rank(("cpu-0@b",), ORDER)
    (tmp_path / "b").mkdir()
    HeartbeatWriter(tmp_path / "b", rank=2, incarnation=7)
    beat = m.AgentHeartbeat({7: base64.b64encode(export_page(tmp_path / "b", 7)).decode()})
    world.hosts.on_message(agent, beat)
    with HeartbeatReader(page_path(tmp_path, 7)) as reader:
        for state in (ProcessState.RUNNING, ProcessState.UNREACHABLE):
            world.look(0.5)
            assert reader.read().process is state
        world.hosts.on_message(agent, beat)
        assert reader.read().process is ProcessState.RUNNING


def rank_with_page(world: World, there: Path) -> tuple[Agent, HeartbeatWriter, Callable[[], None]]:
    """The last is a beat of its agent."""
    agent = world.join(Agent())
    world.hosts.start_rank(("cpu-0@b",), ORDER)
    there.mkdir()
    writer = HeartbeatWriter(there, rank=2, incarnation=7)
    return (
        agent,
        writer,
        lambda: world.hosts.on_message(agent, m.AgentHeartbeat({7: base64.b64encode(export_page(there, 7)).decode()})),
    )


@pytest.mark.parametrize("pages", [{}, {7: "rubbish"}])
def test_a_rank_whose_page_stays_away_is_unheard_and_then_has_none(world: World, tmp_path: Path, pages) -> None:
    agent, _, beat = rank_with_page(world, tmp_path / "b")
    beat()
    with HeartbeatReader(copy := page_path(tmp_path, 7)) as reader:
        for _ in range(int(MISSING_PAGE_TIMEOUT_S / 0.25)):
            world.look(0.25)
            world.hosts.on_message(agent, m.AgentHeartbeat(pages))
            assert reader.read().process is ProcessState.UNREACHABLE
        world.look(0.25)
        world.hosts.on_message(agent, m.AgentHeartbeat(pages))
        with pytest.raises(PageInvalid):  # or no other rank would ever be found to hang
            reader.read()
    beat()
    with HeartbeatReader(copy) as reader:
        assert reader.read().process is ProcessState.RUNNING


def test_a_page_that_is_cut_short_is_one_that_is_missing(tmp_path: Path) -> None:
    """Any other error would end the agent, and all ranks of its host."""
    (page := page_path(tmp_path, 7)).parent.mkdir()
    page.write_bytes(b"short")
    with pytest.raises(OSError, match="cut short"):
        export_page(tmp_path, 7)


@pytest.mark.parametrize(
    ("starting", "said"), [(True, p.RankReading(2, 7)), (False, p.RankBusy(2, 7, 3, MAX_BUSY_EXTENSION_S))]
)
def test_a_rank_elsewhere_gets_time_while_a_compiler_holds_it_up(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, starting, said
) -> None:
    def told() -> list[p.Event]:
        controller = Mock(epoch=3, is_starting=lambda _: starting)
        first = Mock(_nodes=world.hosts, _processes=Mock(rank_pids={}), _controller=controller)
        Supervisor._extend_compile_deadlines(first, 0.0)
        return [call.args[0] for call in first.dispatch_event.call_args_list]

    _, writer, beat = rank_with_page(world, tmp_path / "b")
    writer.start_step(1, Phase.DECODE)
    assert not told()
    with monkeypatch.context() as there:
        there.setattr("watchdog.heartbeat.process_state.is_compiling", lambda _pid: True)
        beat()
    with HeartbeatReader(page_path(tmp_path, 7)) as reader:
        assert reader.read().phase is Phase.COMPILING  # for the watchdog
    assert told() == [said]
    world.look(1.0)  # compilers take all processors, and the agent is late
    assert told() == [said]
    beat()
    assert not told()


def test_an_agent_sees_a_follower_compile_before_the_page_names_it(tmp_path: Path) -> None:
    HeartbeatWriter(tmp_path, rank=2, incarnation=7)
    script = "printf compiling >/proc/$$/comm; echo; read line"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as follower:
        follower.stdout.readline()
        agent = Mock(_runtime=Mock(stable_path=tmp_path), _ranks=Mock(rank_pids={(2, 7): (os.getpid(), follower.pid)}))
        assert page_shows_compiling(base64.b64decode(RealAgent._read_heartbeat_pages(agent)[7]))
    assert not page_shows_compiling(base64.b64decode(RealAgent._read_heartbeat_pages(agent)[7]))


def test_nobody_is_silent_while_the_supervisor_stands_still(world: World) -> None:
    agent = world.join(Agent())
    world.look(0.5)
    world.clock.now += 30
    world.hosts.check_timeouts(world.clock.now)
    assert not agent.closed


def test_a_host_that_was_heard_after_a_standstill_has_no_time_in_hand(world: World) -> None:
    agent = world.join(Agent())
    world.clock.now += 30
    world.hosts.on_message(agent, m.AgentHeartbeat({}))
    world.look(NODE_TIMEOUT_S + 0.5)
    assert agent.closed


async def test_systemd_is_asked_for_all_of_the_wait_for_further_hosts(tmp_path: Path) -> None:
    """However long it took to read the model's configuration."""
    first = Supervisor(SettingsSources(TWO_HOSTS, environ={}).load().settings)
    first._runtime, first._watchdog = Mock(scratch=tmp_path), Mock(uuids=())
    first._zygote, first._nodes.wait_for_capacity, first.service = AsyncMock(), AsyncMock(), Mock()
    await first._accept_nodes(Mock(), Mock(model_info=JUDGED), None)
    first.service.report_progress.assert_called_once_with("waiting for further hosts: 2 ranks have no place here")


def test_who_comes_back_after_it_was_given_up_starts_anew(world: World) -> None:
    there = m.RemoteRank(2, 7, (99,))
    agent = world.join(Agent("b", there, life="life"))
    assert m.KillRemoteRank(2, 7, dump_stacks=False) in agent.told
    assert not world.hosts.pids


async def test_ranks_stay_when_the_supervisor_is_replaced(world: World) -> None:
    world.hosts.expected_ranks = {(2, 7): "b", (3, 8): "c"}
    agent = world.join(Agent("b", m.RemoteRank(2, 7, (99,)), m.RemoteRank(1, 5, (98,)), life="life"))
    assert await world.hosts.wait_for_reconnect(0.01) == {(2, 7)}
    assert world.hosts.pids == {(2, 7): (99,)}
    assert m.KillRemoteRank(1, 5, dump_stacks=False) in agent.told


@pytest.mark.parametrize("then", ["it comes", "it comes without its rank", "another is enough", "a stop"])
async def test_the_next_supervisor_waits_longer_for_a_host_that_is_needed(
    world: World, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    monkeypatch.setattr("elastic_daemon.supervisor.nodes.ESSENTIAL_NODE_TIMEOUT_S", 600.0)
    world.hosts.expected_ranks = {(2, 7): "b", (3, 8): "c"}
    world.hosts.can_serve_without = lambda away: then == "another is enough" and len(away) < 2
    waiting = asyncio.create_task(world.hosts.wait_for_reconnect(0.0))
    assert not (await asyncio.wait([waiting], timeout=0.01))[0]
    world.join(Agent("b", m.RemoteRank(2, 7, (99,)), life="life"))
    if then == "it comes":
        world.join(Agent("c", m.RemoteRank(3, 8, (98,)), life="life"))
    elif then == "it comes without its rank":
        world.join(Agent("c"))
    elif then == "a stop":
        world.hosts.announce_shutdown(5.0)
    assert await asyncio.wait_for(waiting, 10) == ({(2, 7), (3, 8)} if then == "it comes" else {(2, 7)})


@pytest.mark.parametrize(
    ("news", "why"),
    [
        (m.AgentReady(JUDGED, "other files", ()), "another one than that of the first host"),
        (m.AgentReady(ModelInfo("tiny-moe", 16, 9), "files", ()), "another one than that of the first host"),
        (m.AgentFailed("no such model"), "no such model"),
    ],
)
def test_a_host_with_another_model_is_refused(world: World, news: m.AgentReport, why: str) -> None:
    agent = Agent()
    world.hosts.accept_joins(TERMS)
    world.hosts.on_connect(agent)
    world.hosts.on_message(agent, news)
    assert isinstance(last := agent.told[-1], m.JoinRejected)
    assert why in last.reason and last.final
    assert not world.hosts.gpus


def test_a_host_that_would_exchange_something_else_is_told_what_differs(world):
    def judged(tokens):
        return replace(JUDGED, required_config=(("--dtype", "bfloat16"), ("--max-num-batched-tokens", tokens)))

    agent = Agent()
    world.hosts.accept_joins(replace(TERMS, model_info=judged("8192")))
    world.hosts.on_connect(agent)
    world.hosts.on_message(agent, m.AgentReady(judged("2048"), "files", ()))
    assert ": --max-num-batched-tokens is 2048 there, and 8192 on the first host. Give" in agent.told[-1].reason
    assert not world.hosts.gpus


def test_a_host_with_another_release_or_a_name_that_is_taken_is_refused(world: World) -> None:
    world.join(Agent())
    for other, final in ((Agent(release="0.0.9"), True), (Agent(), False)):
        world.hosts.on_connect(other)
        assert isinstance(last := other.told[-1], m.JoinRejected)
        assert last.final is final
    assert len(world.hosts.gpus) == 2
    assert [event["host"] for event in world.events.since(0) if event["event"] == "host_refused"] == ["b"]


def test_ranks_of_a_host_that_has_joined_stay_in_an_upgrade(world: World) -> None:
    terms = replace(TERMS, daemon_id=get_daemon_id())
    world.hosts.expected_ranks = {(2, 7): "b"}
    world.hosts.on_connect(agent := Agent("b", m.RemoteRank(2, 7, (123,)), release="0.0.9", life=terms.daemon_id))
    world.hosts.on_connect(stranger := Agent("c", release="0.0.9", life="of another daemon"))
    world.hosts.accept_joins(terms)
    assert agent.told == [m.JoinConfig(terms.daemon_id, terms.configure)]
    assert world.hosts.pids == {(2, 7): (123,)}
    assert [type(message) for message in stranger.told] == [m.JoinRejected]


def test_trouble_of_a_watchdog_elsewhere_is_told(world: World) -> None:
    agent = world.join(Agent())
    for trouble, final in (("it ended", False), ("it ended again", False), ("it is given up", True)):
        world.hosts.on_message(agent, m.NodeWatchdogStatus(trouble, final))
        assert world.hosts.watchdog_errors == (f"host b: {trouble}",)
    world.hosts.on_message(agent, m.NodeWatchdogStatus())
    assert not world.hosts.watchdog_errors
    told = [(one["event"], one["host"], one.get("final")) for one in world.events.since(0)][1:]
    assert told == [("watchdog_down", "b", False), ("watchdog_down", "b", True), ("watchdog_alive", "b", None)]


def test_the_first_host_goes_on_with_the_gpus_that_are_left() -> None:
    first = Mock(settings=Mock(device=Device.CUDA, local_ranks=8, ranks_per_gpu=1), _watchdog=Mock(uuids=range(7)))
    with capture_logs() as logs:
        assert Supervisor._local_rank_capacity(first, 1) == 7
    assert [line["event"] for line in logs] == ["gpus_missing"]
    first.settings.local_ranks = 6
    with pytest.raises(ConfigError, match="has GPUs for 7"):
        Supervisor._local_rank_capacity(first, 1)


def test_the_hosts_of_ranks_are_known_where_there_are_several() -> None:
    pool = GpuPool(("GPU-1", "cpu-0@b"), 1, 0.0)
    assert [pool.assign(rank, 0.0) for rank in range(2)] == [("GPU-1",), ("cpu-0@b",)]
    assert pool.nodes_by_rank([0, 1]) == {0: "", 1: "b"}
    assert pool.nodes_by_rank([0]) is None
    assert gpu_node("MIG-GPU-5d0a/1/0") == ""


def test_a_copy_of_a_page_tells_of_a_process_elsewhere(tmp_path: Path) -> None:
    for host in ("a", "b"):
        (tmp_path / host).mkdir()
    writer = HeartbeatWriter(tmp_path / "b", rank=2, incarnation=7)
    writer.begin_epoch(3)
    copy = page_path(tmp_path / "a", 7)
    write_page_copy(tmp_path / "a", 7, export_page(tmp_path / "b", 7))
    with HeartbeatReader(copy) as reader:
        assert (reader.read().epoch, reader.read().process) == (3, ProcessState.RUNNING)
        writer.start_step(5, Phase.DECODE)
        write_page_copy(tmp_path / "a", 7, export_page(tmp_path / "b", 7))
        assert reader.read().step == 5
    with pytest.raises(ValueError, match="no heartbeat page"):
        write_page_copy(tmp_path / "a", 7, b"rubbish")


def test_pages_reach_the_watchdog(world: World, tmp_path: Path) -> None:
    agent = world.join(Agent())
    (tmp_path / "b").mkdir()
    HeartbeatWriter(tmp_path / "b", rank=2, incarnation=7)
    page = base64.b64encode(export_page(tmp_path / "b", 7)).decode()
    world.hosts.on_message(agent, m.AgentHeartbeat({7: page, 8: "rubbish"}))
    with HeartbeatReader(page_path(tmp_path, 7)) as reader:
        assert reader.read().rank == 2
    assert not page_path(tmp_path, 8).exists()


def other_weight(model: Path) -> None:
    weights = bytearray((model / "model.safetensors").read_bytes())
    half = len(weights) // 2
    weights[half:] = bytes(byte ^ 1 for byte in weights[half:])
    (model / "model.safetensors").write_bytes(weights)


def other_tokenizer(model: Path) -> None:
    (model / "tokenizer.json").write_text("{}")


@pytest.mark.parametrize("change", [other_weight, other_tokenizer])
def test_a_copy_of_a_model_is_the_same_and_another_training_is_not(
    tmp_path: Path, change: Callable[[Path], None]
) -> None:
    shutil.copytree(BUNDLED, tmp_path / "copy", copy_function=shutil.copyfile)
    assert compute_content_digest(str(tmp_path / "copy")) == compute_content_digest(str(BUNDLED))
    change(tmp_path / "copy")
    assert compute_content_digest(str(tmp_path / "copy")) != compute_content_digest(str(BUNDLED))


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ({"hosts_listen": "10.0.0.1"}, "10.0.0.1:7700"),
        ({"hosts_listen": "example.org:7700"}, "IPv4"),
        ({"hosts_listen": "10.0.0.1:7700"}, "hosts.md"),
        ({"watchdog": "off", "hosts_listen": "10.0.0.1:7700"}, "watchdog"),
        ({"survive_hosts": 1}, "--local-ranks"),
        ({**TWO_HOSTS, "survive_losses": 2, "survive_hosts": 1}, "leave one of them out"),
        ({**TWO_HOSTS, "survive_hosts": 2}, "no more than 1 can be lost"),
        ({"agents": "ray"}, "--hosts-listen and --local-ranks"),
    ],
)
def test_settings_that_cannot_work_are_refused(flags: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        SettingsSources(flags, environ={}).load()


def test_the_loss_of_a_host_is_that_of_its_ranks() -> None:
    assert SettingsSources({**TWO_HOSTS, "survive_hosts": 1}, environ={}).load().settings.losses_to_survive == 2


def test_a_host_that_is_too_large_to_be_lost_is_refused(world: World) -> None:
    world.hosts.max_ranks_per_node = 1
    agent = world.join(Agent())
    assert isinstance(refusal := agent.told[-1], m.JoinRejected)
    assert "--ranks 1" in refusal.reason
    world.hosts.on_disconnect(agent)
    world.hosts.max_ranks_per_node = 2
    assert isinstance(world.join(Agent()).told[-1], m.JoinAccepted)


def test_hosts_hear_of_a_stop_also_when_they_come_back_to_another_supervisor(world: World) -> None:
    agent = world.join(Agent())
    world.hosts.announce_shutdown(60)
    world.clock.now += 10
    world.hosts.announce_shutdown(60)
    assert agent.told[-2:] == [m.JoinAccepted(), m.ShutdownStarted(60)]
    assert m.ShutdownStarted(50) in world.join(Agent("c")).told


def test_experts_are_not_copied_to_the_memory_of_one_of_several_hosts(tmp_path: Path) -> None:
    key = make_hosts_key(tmp_path / "hosts.pem")
    settings = SettingsSources({"hosts_listen": "10.0.0.1:7700", "hosts_key": str(key)}, environ={}).load().settings
    assert not settings.host_copies_enabled
    assert settings.caches_checkpoint
    assert SettingsSources({}, environ={}).load().settings.host_copies_enabled
