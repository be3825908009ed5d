"""The supervisor's handling of worker nodes: joining, timeouts, remote ranks and their heartbeat pages."""

import asyncio
import base64
import os
import subprocess
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from elastic_daemon import __version__
from elastic_daemon.checkpoint.identity import ModelIdentity
from elastic_daemon.cluster.agent import export_pages
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, GpuPool, gpu_name, gpu_node
from elastic_daemon.controller.nodes.admission import JoinRequirements
from elastic_daemon.controller.nodes.head_failover import ReplicatedState
from elastic_daemon.controller.nodes.timeouts import ESSENTIAL_NODE_TIMEOUT_S, NODE_TIMEOUT_S
from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.leadership import make_join_terms
from elastic_daemon.head.supervisor.links.agents import AgentLinks
from elastic_daemon.head.supervisor.links.nodes import NodeLink
from elastic_daemon.head.supervisor.links.page_copies import MISSING_PAGE_TIMEOUT_S
from elastic_daemon.head.supervisor.links.ranks import make_exit_event
from elastic_daemon.head.supervisor.process import Supervisor
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.wire import agent_messages as m
from elastic_daemon.wire import node_messages as n
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ModelInfo
from tests.support.documents import ROOT
from tests.support.messages import numbers_in, words_in
from tests.unit.head.supervisor.harness import execute, start_recording
from watchdog.heartbeat.layout import PageInvalid, Phase, ProcessState
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.remote_page import export_page, page_shows_compiling, write_page_copy
from watchdog.heartbeat.writer import HeartbeatWriter, page_path

BUNDLED = ROOT / "elastic_daemon" / "models" / "tiny_moe"
MODEL_INFO = ModelInfo("tiny-moe", 16, 8)
CONFIGURE = Configure((), 4, 4, 1, Device.CPU, 1)
REQUIREMENTS = JoinRequirements("life", "config", MODEL_INFO)


class FakeAgent(AgentPeer):
    """Records the messages sent to it."""

    def __init__(self, host: str = "b", *ranks: m.RunningRank, life: str = "", **fields: str) -> None:
        hello = m.AgentHello(host, __version__, ("cpu-0", "cpu-1"), ranks, life, 4711, protocol=node_protocol())
        self.hello = replace(hello, **fields)
        self.sent: list[m.ToAgent] = []
        self.closed = False

    def send(self, message: m.ToAgent) -> None:
        self.sent.append(message)

    def close(self) -> None:
        self.closed = True


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


TWO_NODES: dict[str, Any] = {
    "data_parallel_size": 4, "local_ranks": 2, "hosts_listen": "10.0.0.1:7700", "hosts_key": "hosts.pem"
}  # fmt: skip


class Harness:
    """The supervisor's links, around a controller that records its events in `dispatched`."""

    def __init__(self, supervisor: Supervisor, clock: Clock) -> None:
        self.supervisor, self.links, self.clock = supervisor, supervisor.links, clock
        self.agents, self.roster, self.directory = self.links.agents, self.links.roster, self.links.runtime.path
        self.dispatched = start_recording(supervisor)
        self.local_commands: list[n.NodeCommand] = []
        self.links.nodes.add(HEAD_NODE, NodeLink(self.local_commands.append))
        self.roster.on_gpus(HEAD_NODE, (p.GpuSeen("GPU-1", True),))
        self.can_serve_without = lambda _ranks: True

    @property
    def events(self) -> list[dict[str, Any]]:
        return self.links.events.since(1)

    def accept_joins(self, requirements: JoinRequirements = REQUIREMENTS, *, may_adopt: bool = False) -> None:
        self.agents.accept_joins(*terms(requirements), may_adopt=may_adopt)

    def join(self, agent: FakeAgent, requirements: JoinRequirements = REQUIREMENTS) -> FakeAgent:
        self.accept_joins(requirements)
        self.agents.on_connect(agent)
        self.agents.on_message(agent, m.AgentReady(MODEL_INFO, ()))
        return agent

    def start_rank(self, *gpus: str, identity: p.Identity = (2, 7)) -> None:
        execute(self.supervisor, p.StartRank(*identity, (0, 1, 2, 3), 8, gpus))

    def advance(self, after_s: float) -> None:
        """Advance the clock, polling as a control loop without stalls does."""
        for _ in range(int(after_s / 0.25)):
            self.clock.now += 0.25
            self.agents.check_timeouts(self.clock.now, self.can_serve_without)


def terms(requirements: JoinRequirements) -> tuple[JoinRequirements, m.JoinConfig]:
    return requirements, m.JoinConfig(requirements.daemon_id, replace(CONFIGURE, commit=requirements.model.commit))


@pytest.fixture
async def harness(supervisors, monkeypatch: pytest.MonkeyPatch) -> Harness:
    monkeypatch.setattr("elastic_daemon.head.supervisor.links.agents.time", clock := Clock())
    return Harness(supervisors.make(), clock)


async def test_gpus_appear_and_disappear_with_their_node(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    seen = harness.dispatched[-1]
    assert isinstance(seen, p.GpusSeen)
    assert [gpu.uuid for gpu in seen.gpus] == ["GPU-1", "cpu-0@b", "cpu-1@b"]
    harness.agents.on_disconnect(agent)
    assert harness.dispatched[-1] == p.GpusSeen((p.GpuSeen("GPU-1", True),))


async def test_download_progress_extends_the_wait_for_capacity(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def elapse(seconds: float) -> None:
        harness.clock.now += seconds
        for _ in range(5):
            await asyncio.sleep(0)

    monkeypatch.setattr(asyncio.get_running_loop(), "time", harness.clock.monotonic)
    agent = FakeAgent()
    harness.accept_joins()
    harness.agents.on_connect(agent)
    waiting = asyncio.create_task(harness.agents.wait_for_capacity(2, 300))
    await elapse(0)
    await elapse(200)
    harness.agents.on_message(agent, DownloadProgress("acme/model", 2 * 10**9, 61 * 10**9))
    await elapse(0)
    await elapse(299)
    assert not waiting.done()
    await elapse(2)
    assert waiting.done()
    text = harness.links.systemd.phase
    assert "b" in words_in(text) and "acme/model" in text and numbers_in(text) == [2, 61]


@pytest.mark.parametrize("node", [HEAD_NODE, "b"], ids=["head node", "worker node"])
async def test_every_node_gets_the_same_commands_and_sends_the_same_reports(harness: Harness, node: str) -> None:
    agent, store = harness.join(FakeAgent()), Rendezvous("127.0.0.1", 1234, "prefix")
    commands, other_commands = (agent.sent, harness.local_commands)[:: 1 if node else -1]
    report = partial(harness.agents.on_message, agent) if node else harness.links.head_node._owner.report
    agent.sent.clear()

    harness.start_rank(gpu_name("cpu-1", node))
    report(n.RankForked(2, 7, (99,)))
    assert harness.roster.pids == {(2, 7): (99,)}
    assert harness.links.nodes.get_rendezvous((2, 7), store) == replace(store, port=4711 if node else 1234)
    harness.links.nodes.watch_lifeline((2, 7), "lifeline-7")
    harness.links.nodes.release_gpu(gpu_name("cpu-0", node))
    execute(harness.supervisor, p.KillRank(2, 7, "hung"))
    report(n.RankExited(2, 7, "killed by SIGKILL"))

    start = n.StartRank(2, 7, (0, 1, 2, 3), 8, ("cpu-1",), "info", host_copies=True)
    assert commands == [start, n.WatchLifeline(2, 7, "lifeline-7"), n.ReleaseGpu("cpu-0"), n.KillRank(2, 7, True)]
    assert not other_commands and not harness.roster.pids
    assert harness.dispatched[-1] == make_exit_event((2, 7), "killed by SIGKILL")


async def test_start_on_a_lost_node_fails_after_the_other_actions(harness: Harness) -> None:
    harness.start_rank("cpu-1@b")
    assert not harness.dispatched
    await asyncio.sleep(0)
    assert [type(event) for event in harness.dispatched] == [p.RankFailed]


async def test_fence_reaches_ranks_in_order_when_a_lost_node_causes_the_next_one(harness: Harness) -> None:
    staying, lost, received = harness.join(FakeAgent("b")), harness.join(FakeAgent("c")), []
    harness.start_rank("cpu-0@b")
    harness.start_rank("cpu-0@c", identity=(3, 8))
    harness.links.ranks.on_connect(Mock(rank=2, incarnation=7, lifeline=None, send=received.append))
    harness.links.loop.controller.handle = lambda event, _: (p.Fence(2, 6),) * isinstance(event, p.HostLost)
    execute(harness.supervisor, p.Fence(2, 5))
    harness.agents.on_message(staying, n.EpochFenced(5))
    harness.agents.on_disconnect(lost)
    assert not [message for message in received if isinstance(message, p.Fence)]
    harness.agents.on_message(staying, n.EpochFenced(6))
    assert received[-2:] == [p.Fence(2, 5), p.Fence(2, 6)]


async def test_silent_node_is_lost_with_its_ranks(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    harness.start_rank("cpu-0@b")
    harness.advance(NODE_TIMEOUT_S - 0.25)
    harness.agents.on_message(agent, m.AgentHeartbeat({}))
    harness.advance(NODE_TIMEOUT_S - 0.25)
    assert not agent.closed
    harness.advance(0.75)
    assert agent.closed
    (lost,) = [event for event in harness.dispatched if isinstance(event, p.HostLost)]
    assert lost.ranks == ((2, 7),)
    harness.agents.on_message(agent, n.RankExited(2, 7, None))
    assert len([event for event in harness.dispatched if isinstance(event, p.RankExited)]) == 0


def join_essential_pair(harness):
    """Join two nodes with one rank each. The group can serve without one of them, but not without both."""
    agents = harness.join(FakeAgent("b")), harness.join(FakeAgent("c"))
    harness.start_rank("cpu-0@b")
    harness.start_rank("cpu-0@c", identity=(3, 8))
    harness.can_serve_without = lambda ranks: len(ranks) < 2
    return agents


async def test_essential_nodes_get_a_longer_timeout(harness: Harness) -> None:
    agents = join_essential_pair(harness)
    harness.advance(ESSENTIAL_NODE_TIMEOUT_S)
    assert not any(agent.closed for agent in agents)
    assert [event["host"] for event in harness.events if event["event"] == "host_silent"] == ["b", "c"]
    harness.advance(0.25)
    assert all(agent.closed for agent in agents)


async def test_essential_timeout_covers_tcp_backoff_after_a_ten_second_outage(harness: Harness) -> None:
    agents = join_essential_pair(harness)
    pause_s = silent_s = 0.22  # TCP's first retransmission timeout on a LAN
    while silent_s < 10:
        pause_s *= 2
        silent_s += pause_s
    harness.advance(silent_s)
    assert not any(agent.closed for agent in agents)


@pytest.mark.parametrize(("later_s", "is_lost"), [(NODE_TIMEOUT_S, False), (NODE_TIMEOUT_S + 0.25, True)])
async def test_nodes_cut_off_together_get_a_grace_period(harness: Harness, later_s, is_lost) -> None:
    early, late = join_essential_pair(harness)
    harness.advance(5)
    for _ in range(int(later_s / 0.25)):
        harness.agents.on_message(early, m.AgentHeartbeat({}))
        harness.advance(0.25)
    assert (early.closed, late.closed) == (False, is_lost)


async def test_a_fence_waits_for_silent_essential_nodes(harness: Harness) -> None:
    agents = join_essential_pair(harness)
    harness.advance(3)
    harness.links.nodes.fence(5)
    harness.advance(0.25)
    assert not any(agent.closed for agent in agents)


async def test_pages_of_a_stale_node_are_marked_unreachable(harness: Harness, tmp_path: Path) -> None:
    agent = harness.join(FakeAgent())
    harness.start_rank("cpu-0@b")
    (tmp_path / "b").mkdir()
    HeartbeatWriter(tmp_path / "b", rank=2, incarnation=7)
    beat = m.AgentHeartbeat({7: base64.b64encode(export_page(tmp_path / "b", 7)).decode()})
    harness.agents.on_message(agent, beat)
    with HeartbeatReader(page_path(harness.directory, 7)) as reader:
        for state in (ProcessState.RUNNING, ProcessState.UNREACHABLE):
            harness.advance(0.5)
            assert reader.read().process is state
        harness.agents.on_message(agent, beat)
        assert reader.read().process is ProcessState.RUNNING


def rank_with_page(harness: Harness, directory: Path) -> tuple[FakeAgent, HeartbeatWriter, Callable[[], None]]:
    """Return an agent, its rank's heartbeat writer, and a function that delivers one agent heartbeat."""
    agent = harness.join(FakeAgent())
    harness.start_rank("cpu-0@b")
    directory.mkdir()
    writer = HeartbeatWriter(directory, rank=2, incarnation=7)
    return (
        agent,
        writer,
        lambda: harness.agents.on_message(
            agent, m.AgentHeartbeat({7: base64.b64encode(export_page(directory, 7)).decode()})
        ),
    )


@pytest.mark.parametrize("pages", [{}, {7: "invalid"}])
async def test_missing_page_is_marked_unreachable_then_removed(harness: Harness, tmp_path: Path, pages) -> None:
    agent, _, beat = rank_with_page(harness, tmp_path / "b")
    beat()
    with HeartbeatReader(copy := page_path(harness.directory, 7)) as reader:
        for _ in range(int(MISSING_PAGE_TIMEOUT_S / 0.25)):
            harness.advance(0.25)
            harness.agents.on_message(agent, m.AgentHeartbeat(pages))
            assert reader.read().process is ProcessState.UNREACHABLE
        harness.advance(0.25)
        harness.agents.on_message(agent, m.AgentHeartbeat(pages))
        with pytest.raises(PageInvalid):  # while it is unreachable, no other rank's hang is detected
            reader.read()
    beat()
    with HeartbeatReader(copy) as reader:
        assert reader.read().process is ProcessState.RUNNING


def test_truncated_page_raises_os_error(tmp_path: Path) -> None:
    """Any error but OSError would kill the agent and all its ranks."""
    (page := page_path(tmp_path, 7)).parent.mkdir()
    page.write_bytes(b"short")
    with pytest.raises(OSError):
        export_page(tmp_path, 7)


@pytest.mark.parametrize(
    ("starting", "expected"), [(True, p.RankReading(2, 7)), (False, p.RankBusy(2, 7, 3, MAX_BUSY_EXTENSION_S))]
)
async def test_compiling_remote_rank_gets_a_deadline_extension(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, starting, expected
) -> None:
    def extensions() -> list[p.Event]:
        harness.dispatched.clear()
        harness.supervisor._extend_compile_deadlines(Mock(epoch=3, is_starting=lambda _: starting), 0.0)
        return harness.dispatched

    _, writer, beat = rank_with_page(harness, tmp_path / "b")
    writer.start_step(1, Phase.DECODE)
    assert not extensions()
    with monkeypatch.context() as compiler:
        compiler.setattr("watchdog.heartbeat.process_state.is_compiling", lambda _pid: True)
        beat()
    with HeartbeatReader(page_path(harness.directory, 7)) as reader:
        assert reader.read().phase is Phase.COMPILING  # for the watchdog
    assert extensions() == [expected]
    harness.advance(1.0)  # compilers use all CPUs, so the agent's heartbeat is late
    assert extensions() == [expected]
    beat()
    assert not extensions()


def test_agent_detects_a_compiling_tp_worker_not_listed_in_the_page(tmp_path: Path) -> None:
    HeartbeatWriter(tmp_path, rank=2, incarnation=7)
    script = "printf compiling >/proc/$$/comm; echo; read line"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as tp_worker:
        tp_worker.stdout.readline()
        ranks = {(2, 7): (os.getpid(), tp_worker.pid)}
        assert page_shows_compiling(base64.b64decode(export_pages(tmp_path, ranks)[7]))
    assert not page_shows_compiling(base64.b64decode(export_pages(tmp_path, ranks)[7]))


async def test_supervisor_stall_does_not_count_as_silence(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    harness.advance(0.5)
    harness.clock.now += 30
    harness.agents.check_timeouts(harness.clock.now, harness.can_serve_without)
    assert not agent.closed


async def test_stall_does_not_extend_the_timeout_of_a_node_heard_since(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    harness.clock.now += 30
    harness.agents.on_message(agent, m.AgentHeartbeat({}))
    harness.advance(NODE_TIMEOUT_S + 0.5)
    assert agent.closed


async def test_unexpected_ranks_of_a_returning_node_are_killed(harness: Harness) -> None:
    agent = harness.join(FakeAgent("b", m.RunningRank(2, 7, (99,)), life="life"))
    assert n.KillRank(2, 7, dump_stacks=False) in agent.sent
    assert not harness.roster.pids


async def reconnect(harness: Harness) -> frozenset[p.Identity]:
    with patch("elastic_daemon.controller.nodes.timeouts.RECONNECT_TIMEOUT_S", 0.0):
        await harness.agents.wait_for_reconnect(harness.can_serve_without)
    return harness.roster.take_reconnected()


async def test_remote_ranks_survive_a_failover(harness: Harness) -> None:
    harness.roster.expected_ranks = {(2, 7): "b", (3, 8): "c"}
    agent = harness.join(FakeAgent("b", m.RunningRank(2, 7, (99,)), m.RunningRank(1, 5, (98,)), life="life"))
    assert await reconnect(harness) == {(2, 7)}
    assert harness.roster.pids == {(2, 7): (99,)}
    assert n.KillRank(1, 5, dump_stacks=False) in agent.sent


@pytest.mark.parametrize("outcome", ["reconnects", "reconnects without its rank", "one node suffices", "shutdown"])
async def test_failover_waits_longer_for_essential_nodes(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    monkeypatch.setattr("elastic_daemon.controller.nodes.timeouts.ESSENTIAL_NODE_TIMEOUT_S", 600.0)
    harness.roster.expected_ranks = {(2, 7): "b", (3, 8): "c"}
    harness.can_serve_without = lambda absent: outcome == "one node suffices" and len(absent) < 2
    waiting = asyncio.create_task(reconnect(harness))
    assert not (await asyncio.wait([waiting], timeout=0.01))[0]
    harness.join(FakeAgent("b", m.RunningRank(2, 7, (99,)), life="life"))
    if outcome == "reconnects":
        harness.join(FakeAgent("c", m.RunningRank(3, 8, (98,)), life="life"))
    elif outcome == "reconnects without its rank":
        harness.join(FakeAgent("c"))
    elif outcome == "shutdown":
        harness.agents.announce_shutdown(5.0)
    assert await asyncio.wait_for(waiting, 10) == ({(2, 7), (3, 8)} if outcome == "reconnects" else {(2, 7)})


@pytest.mark.parametrize(
    ("report", "keyword"),
    [
        (m.AgentReady(replace(MODEL_INFO, identity=ModelIdentity("other files")), ()), "model"),
        (m.AgentReady(ModelInfo("tiny-moe", 16, 9), ()), "model"),
        (m.AgentFailed("no such model"), "no such model"),
    ],
)
async def test_node_with_a_different_model_is_rejected(harness: Harness, report: m.AgentReport, keyword: str) -> None:
    agent = FakeAgent()
    harness.accept_joins()
    harness.agents.on_connect(agent)
    harness.agents.on_message(agent, report)
    assert isinstance(last := agent.sent[-1], m.JoinRejected)
    assert keyword in last.reason and last.final
    assert not harness.roster.worker_gpus


async def test_rejection_names_the_differing_config(harness):
    def model_info(tokens):
        return replace(MODEL_INFO, required_config=(("--dtype", "bfloat16"), ("--max-num-batched-tokens", tokens)))

    agent = FakeAgent()
    harness.accept_joins(replace(REQUIREMENTS, model=model_info("8192")))
    harness.agents.on_connect(agent)
    harness.agents.on_message(agent, m.AgentReady(model_info("2048"), ()))
    reason = agent.sent[-1].reason
    assert "--max-num-batched-tokens" in reason and "--dtype" not in reason and numbers_in(reason) == [2048, 8192]
    assert not harness.roster.worker_gpus


async def test_node_with_a_different_protocol_or_duplicate_name_is_rejected(harness: Harness) -> None:
    harness.join(FakeAgent())
    for other, final in ((FakeAgent(protocol="other"), True), (FakeAgent(), False)):
        harness.agents.on_connect(other)
        assert isinstance(last := other.sent[-1], m.JoinRejected)
        assert last.final is final
    assert len(harness.roster.worker_gpus) == 2
    assert [event["host"] for event in harness.events if event["event"] == "host_refused"] == ["b"]


async def test_node_of_another_version_joins_if_the_protocol_is_the_same(harness: Harness) -> None:
    assert m.JoinAccepted() in harness.join(FakeAgent(release="0.0.9")).sent


async def test_workers_must_match_each_other_where_the_head_has_no_value(harness: Harness) -> None:
    harness.accept_joins()
    harness.roster.expected_ranks = {(2, 7): "running"}
    agents = FakeAgent("idle"), FakeAgent("running", m.RunningRank(2, 7, (9,)), life="life"), FakeAgent("late")
    for agent, batch_size in zip(agents, ("256", "1024", "256"), strict=True):
        harness.agents.on_connect(agent)
        model_info = replace(MODEL_INFO, required_config=(("max_num_seqs", batch_size),))
        harness.agents.on_message(agent, m.AgentReady(model_info, ()))
    assert [isinstance(agent.sent[-1], m.JoinRejected) for agent in agents] == [True, False, True]


def offering(
    name: str, *ranks: int, config: str = REQUIREMENTS.config_digest, lineage: str = "old", commit: str = ""
) -> FakeAgent:
    """Return an agent of a dead head, which had rank 0 on node b and rank 1 on node c."""
    saved = tuple(p.RankSnapshot(rank, rank + 5, 1, (f"cpu-0@{node}",), True) for rank, node in enumerate("bc"))
    snapshot = p.ControllerSnapshot(3, 6, saved, {}, (0, 1), {}, (), True, 1, None, True, None, None)
    state = encode(ReplicatedState(config, lineage, 0, 1, snapshot, {}, commit)).decode()
    return FakeAgent(name, *(m.RunningRank(rank, rank + 5, (90 + rank,)) for rank in ranks), life="old", state=state)


def is_adopted(agent: FakeAgent) -> bool:
    [config] = [message for message in agent.sent if isinstance(message, m.JoinConfig)]
    return config.adopt


@pytest.fixture
def new_head(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> AgentLinks:
    monkeypatch.setattr("elastic_daemon.controller.nodes.admission.ADOPTION_TIMEOUT_S", 0.0)
    harness.accept_joins(REQUIREMENTS, may_adopt=True)
    return harness.agents


async def test_new_head_waits_for_a_node_that_the_group_needs(harness: Harness, new_head: AgentLinks) -> None:
    new_head.on_connect(first := offering("b", 0))
    adopting = asyncio.create_task(new_head.adopt_ranks(min_ranks=2, start_timeout_s=0.0))
    assert not (await asyncio.wait([adopting], timeout=0.05))[0] and not first.sent
    new_head.on_connect(second := offering("c", 1))
    assert (await adopting).ranks == {(0, 5): "b", (1, 6): "c"}
    assert is_adopted(first) and is_adopted(second) and harness.roster.pids == {(0, 5): (90,), (1, 6): (91,)}


@pytest.mark.parametrize("why", ["late", "other settings", "other group", "exited"])
async def test_ranks_that_a_new_head_does_not_adopt(harness: Harness, new_head: AgentLinks, why: str) -> None:
    fields = {"other settings": {"config": "other"}, "other group": {"lineage": "other"}}.get(why, {})
    new_head.on_connect(offering("b", 0))
    other = offering("c", 1, **fields)
    if why != "late":
        new_head.on_connect(other)
    if why == "exited":
        new_head.on_message(other, n.RankExited(1, 6, None))
    assert (await new_head.adopt_ranks(min_ranks=1, start_timeout_s=0.0)).ranks == {(0, 5): "b"}
    if why == "late":
        new_head.on_connect(other)
    assert list(harness.roster.pids) == [(0, 5)]
    assert is_adopted(other) is (why == "exited")  # otherwise its agent kills the rank


def at_commit(commit: str) -> JoinRequirements:
    settings = SettingsSources(TWO_NODES, environ={}).load().settings
    return make_join_terms(settings, replace(MODEL_INFO, commit=commit))[0]


def commits_sent(agent: FakeAgent) -> list[str]:
    return [message.configure.commit for message in agent.sent if isinstance(message, m.JoinConfig)]


async def test_new_head_takes_the_commit_of_running_ranks(harness: Harness, new_head: AgentLinks) -> None:
    newer, served = at_commit("newer"), at_commit("served")
    harness.accept_joins(newer, may_adopt=True)
    state = {"config": served.config_digest, "commit": "served"}
    spare, running, fresh = offering("spare", **state), offering("b", 0, **state), FakeAgent("fresh")
    for agent in (spare, running, fresh):
        new_head.on_connect(agent)
    assert new_head.offered_commit == "served"

    new_head.change_commit(*terms(served))
    for reported in (newer, served):
        new_head.on_message(fresh, m.AgentReady(reported.model, ()))
    assert (await new_head.adopt_ranks(min_ranks=1, start_timeout_s=0.0)).ranks == {(0, 5): "b"}
    assert list(map(commits_sent, (spare, running, fresh))) == [["served"], ["served"], ["newer", "served"]]
    assert is_adopted(running) and is_adopted(spare)
    assert [type(one) for one in fresh.sent if isinstance(one, m.JoinAccepted | m.JoinRejected)] == [m.JoinAccepted]


async def test_ranks_of_another_commit_are_never_adopted(harness: Harness, new_head: AgentLinks) -> None:
    harness.accept_joins(newer := at_commit("newer"), may_adopt=True)
    new_head.on_connect(running := offering("b", 0, config=newer.config_digest, commit="served"))
    assert await new_head.adopt_ranks(min_ranks=1, start_timeout_s=0.0) is None
    assert not is_adopted(running) and not harness.roster.pids


async def test_node_that_left_without_ranks_is_not_lost(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    harness.agents.on_message(agent, m.AgentLeaving(30.0))
    harness.agents.on_disconnect(agent)
    assert p.NodeLeaving("b", 30.0) in harness.dispatched
    assert [event["event"] for event in harness.events] == ["host_joined", "host_left"]


async def test_remote_watchdog_errors_are_reported(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    for error, final in (("exited", False), ("exited again", False), ("crash loop", True)):
        harness.agents.on_message(agent, m.NodeWatchdogStatus(error, final))
        (text,) = harness.agents.watchdog_errors
        assert "b" in words_in(text) and text.endswith(error)
    harness.agents.on_message(agent, m.NodeWatchdogStatus())
    assert not harness.agents.watchdog_errors
    events = [(event["event"], event["host"], event.get("final")) for event in harness.events][1:]
    assert events == [("watchdog_down", "b", False), ("watchdog_down", "b", True), ("watchdog_alive", "b", None)]


def test_gpu_pool_maps_ranks_to_nodes() -> None:
    pool = GpuPool(("GPU-1", "cpu-0@b"), 1, 0.0)
    assert [pool.assign(rank, 0.0) for rank in range(2)] == [("GPU-1",), ("cpu-0@b",)]
    assert pool.nodes_by_rank([0, 1]) == {0: "", 1: "b"}
    assert pool.nodes_by_rank([0]) is None
    assert gpu_node("MIG-GPU-5d0a/1/0") == ""


def test_page_copy_mirrors_the_remote_page(tmp_path: Path) -> None:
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
    with pytest.raises(ValueError, match="heartbeat page"):
        write_page_copy(tmp_path / "a", 7, b"invalid")


async def test_heartbeat_writes_only_valid_pages(harness: Harness, tmp_path: Path) -> None:
    agent = harness.join(FakeAgent())
    (tmp_path / "b").mkdir()
    HeartbeatWriter(tmp_path / "b", rank=2, incarnation=7)
    page = base64.b64encode(export_page(tmp_path / "b", 7)).decode()
    harness.agents.on_message(agent, m.AgentHeartbeat({7: page, 8: "invalid"}))
    with HeartbeatReader(page_path(harness.directory, 7)) as reader:
        assert reader.read().rank == 2
    assert not page_path(harness.directory, 8).exists()


@pytest.mark.parametrize(
    ("flags", "pattern"),
    [
        ({"hosts_listen": "10.0.0.1"}, "10.0.0.1:7700"),
        ({"hosts_listen": "[fd00::1]:7700"}, "IPv4"),
        ({"hosts_listen": "10.0.0.1:7700"}, "hosts.md"),
        ({"watchdog": "off", "hosts_listen": "10.0.0.1:7700"}, "watchdog"),
        ({"survive_hosts": 1}, "--local-ranks"),
        ({**TWO_NODES, "survive_losses": 2, "survive_hosts": 1}, "(?=.*--survive-losses)(?=.*--survive-hosts)"),
        ({**TWO_NODES, "survive_hosts": 2}, r"--survive-hosts.*\b1\b"),
        ({"local_ranks": 0}, "--hosts-listen"),
        ({"ranks_per_host": 2}, "--hosts-listen"),
        ({**TWO_NODES, "local_ranks": 0, "survive_hosts": 1}, "--ranks-per-host"),
        ({**TWO_NODES, "leader_lease": "moe"}, "--local-ranks 0"),
        ({**TWO_NODES, "local_ranks": 0, "leader_lease": "No Label"}, "63"),
        ({**TWO_NODES, "health_port": 8000}, "--port"),
        ({"accelerator_type": "H100"}, "--agents"),
        ({"agents": "ray"}, "--hosts-listen.*--local-ranks"),
    ],
)
def test_invalid_multinode_settings(flags: dict[str, Any], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        SettingsSources(flags, environ={}).load()


def test_survive_hosts_counts_all_ranks_of_a_node() -> None:
    assert SettingsSources({**TWO_NODES, "survive_hosts": 1}, environ={}).load().settings.losses_to_survive == 2


async def test_node_too_large_for_survive_hosts_is_rejected(harness: Harness) -> None:
    agent = harness.join(FakeAgent(), replace(REQUIREMENTS, max_ranks_per_node=1))
    assert isinstance(refusal := agent.sent[-1], m.JoinRejected)
    assert "--ranks 1" in refusal.reason
    harness.agents.on_disconnect(agent)
    assert m.JoinAccepted() in harness.join(FakeAgent(), replace(REQUIREMENTS, max_ranks_per_node=2)).sent


async def test_shutdown_is_announced_once_and_to_late_nodes(harness: Harness) -> None:
    agent = harness.join(FakeAgent())
    harness.agents.announce_shutdown(60)
    harness.clock.now += 10
    harness.agents.announce_shutdown(60)
    assert agent.sent[-2:] == [m.JoinAccepted(), m.ShutdownStarted(60)]
    assert m.ShutdownStarted(50) in harness.join(FakeAgent("c")).sent


@pytest.mark.parametrize("once", [False, True])
async def test_a_restart_hands_requests_over_only_if_ranks_outlive_the_head(harness, monkeypatch, once):
    monkeypatch.setattr("elastic_daemon.head.supervisor.leadership.find_restart_obstacles", lambda *_: [])
    harness.join(FakeAgent(once=once))
    harness.roster.add_rank("b", (2, 7), (123,))
    harness.links.loop.controller.can_serve_without = lambda ranks: not ranks
    assert await harness.links.head.prepare_handover(None) is not once


async def test_node_with_more_gpus_than_ranks_keeps_the_rest_as_spares(harness: Harness) -> None:
    agent = FakeAgent()
    agent.hello = replace(agent.hello, rank_limit=1)
    harness.join(agent, replace(REQUIREMENTS, max_ranks_per_node=1))
    seen = harness.dispatched[-1]
    assert (len(seen.gpus), seen.rank_limits) == (3, (("b", 1),))
