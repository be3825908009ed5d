"""An agent's flags, GPU discovery and reaction to the head node."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.commands import agent as agent_command
from elastic_daemon.cli.commands.agent import run_agent
from elastic_daemon.cluster import agent
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.watchdog.gpus import VISIBLE_DEVICES_ENV
from elastic_daemon.settings import environment
from elastic_daemon.settings.schema import FOREVER_S, Device
from elastic_daemon.wire.agent_messages import (
    AgentLeaving,
    ClientPolicy,
    HeadHeartbeat,
    JoinAccepted,
    JoinConfig,
    LeaveRejected,
    Shutdown,
    ShutdownStarted,
)
from elastic_daemon.wire.node_messages import FenceEpoch
from tests.unit.node.watchdog.fake_supervisor import listing
from watchdog.policy.state import STATE_FILE_NAME


def on_eight_gpus(ranks, monkeypatch, tmp_path, visible=None):
    """Return an agent on a node with eight GPUs, one of which is unreadable."""
    listed = listing(*(None if index == 3 else f"GPU-{index}" for index in range(8)))
    monkeypatch.delenv(VISIBLE_DEVICES_ENV, raising=False)
    if visible is not None:
        monkeypatch.setenv(VISIBLE_DEVICES_ENV, visible)
    monkeypatch.setattr("elastic_daemon.node.node.query_gpus", AsyncMock(return_value=listed))
    monkeypatch.setattr(agent, "ZygoteProcess", Mock())
    runtime = Mock(path=tmp_path, stable_path=tmp_path, kv_pool_dir=tmp_path / "kv-pool")
    connections = Mock(cut_off={}), Mock(cut_off={}), Mock()
    return agent.Agent(agent.AgentConfig("b", "0.1.0", Device.CUDA, ranks), runtime, *connections)


async def test_watchdog_bindings_have_the_gpu_slots(monkeypatch, tmp_path):
    await (worker := on_eight_gpus(None, monkeypatch, tmp_path))._find_gpus()
    worker._node.ranks, worker._node.rank_gpus = SimpleNamespace(pids={(2, 7): (98, 99)}), {(2, 7): ("GPU-4", "GPU-5")}
    [row] = worker._node.watchdog_handler.bindings()["ranks"]
    assert (row["gpu"], row["slot"], row["heartbeat"]) == ("GPU-4", "slot-4", None)
    assert row["gpus"] == [{"gpu": "GPU-4", "slot": "slot-4"}, {"gpu": "GPU-5", "slot": "slot-5"}]


@pytest.mark.parametrize(
    ("ranks", "runs", "expected"), [(8, 7, ["gpus_missing"]), (7, 7, []), (None, 7, []), (4, 4, [])]
)
async def test_agent_joins_with_the_readable_gpus(monkeypatch, tmp_path, ranks, runs, expected):
    worker = on_eight_gpus(ranks, monkeypatch, tmp_path)
    worker._node.configure, worker._node.size_kv_pool = AsyncMock(return_value=Mock(tp_size=1)), AsyncMock()
    with capture_logs() as logs:
        await worker._find_gpus()
        ready = await worker._configure(Mock(ranks_per_gpu=1, max_ranks=16))
    assert [entry["event"] for entry in logs] == ["gpus_unread", *expected]
    assert (len(ready.gpus), worker._make_hello().rank_limit) == (7, ranks)
    worker._node.size_kv_pool.assert_called_once_with(runs)


async def test_agent_joins_with_the_visible_gpus(monkeypatch, tmp_path):
    await (worker := on_eight_gpus(None, monkeypatch, tmp_path, visible="2,0"))._find_gpus()
    assert worker._make_hello().gpus == ("GPU-2", "GPU-0")


@pytest.mark.parametrize("device", Device)
def test_only_simulated_gpus_keep_state_in_the_runtime_directory(tmp_path, device):
    options = agent.AgentConfig("b", "0.1.0", device, 1).for_node(tmp_path).watchdog_options
    assert ("--state-dir" in options) is (device is Device.CPU)


def test_watchdog_state_of_an_earlier_release_is_migrated(monkeypatch, tmp_path):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "lasting"))
    (tmp_path / "state").mkdir()
    for contents in ("first", "second"):
        (tmp_path / "state" / STATE_FILE_NAME).write_text(contents)
        agent._migrate_watchdog_state(tmp_path)
        assert (tmp_path / "lasting" / STATE_FILE_NAME).read_text() == "first"


def run(tmp_path, *flags, head="127.0.0.1:8311"):
    argv = ["agent", head, "--hosts-key", str(tmp_path / "hosts.pem"), "--runtime-dir", str(tmp_path / "run"), *flags]
    return run_agent(make_parser().parse_args(argv))


def test_modelscope_requires_its_package_on_each_node(clean_environment, tmp_path):
    clean_environment.setenv("ELASTIC_LOG_LEVEL", "info")  # so that it is restored
    clean_environment.setenv(environment.MODELSCOPE_ENV_VAR, "1")
    clean_environment.setattr(environment, "find_spec", lambda _: None)
    with pytest.raises(ConfigError, match="pip install modelscope"):
        run(tmp_path)


@pytest.fixture
def agent_loop(clean_environment):
    """Mock everything that follows the checks of the flags."""
    clean_environment.setenv("ELASTIC_LOG_LEVEL", "info")  # so that it is restored
    for name in ("load_client_context", "bind_listener", "prepare_process", "configure_logging"):
        clean_environment.setattr(agent_command, name, Mock())
    clean_environment.setattr(agent_command, "ClientPorts", Mock())
    clean_environment.setattr(agent_command, "_run_agent_loop", loop := AsyncMock())
    return loop


@pytest.mark.parametrize(
    ("flag", "expected"),
    [
        ("--shutdown-timeout=nan", "--shutdown-timeout"),
        ("--shutdown-timeout=-1", "--shutdown-timeout"),
        ("--host=127.0.0.1:8312", r"--host\b"),
        ("--host=", r"--host\b"),
        ("--runtime-dir=", "--runtime-dir"),
        ("--hosts-key=$HOME/k.pem", "--hosts-key"),
        ("--drain-timeout=-1", "--drain-timeout"),
        ("--head-timeout=nan", "--head-timeout"),
        ("--ssl-keyfile=k.pem", "--ssl-certfile"),
        ("--health-port=0", "--health-port"),
        ("--ports=8312,8312", "8312, 8312"),
    ],
)
def test_invalid_flags_are_refused_as_by_serve(agent_loop, tmp_path, flag, expected):
    with pytest.raises(ConfigError, match=expected):
        run(tmp_path, flag)


@pytest.mark.parametrize("port", [0, 99999])
def test_invalid_head_port_is_refused(agent_loop, tmp_path, port):
    with pytest.raises(ConfigError, match=rf"127\.0\.0\.1:{port}"):
        run(tmp_path, head=f"127.0.0.1:{port}")


@pytest.mark.parametrize("variable", ["ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT"])
def test_logging_variables_are_validated(agent_loop, monkeypatch, tmp_path, variable):
    monkeypatch.setenv(variable, "verbose")
    with pytest.raises(ConfigError, match=variable):
        run(tmp_path)


def test_flags_are_parsed_as_by_serve_and_daemon_variables_are_ignored(agent_loop, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("ELASTIC_PORT", "tcp://10.0.0.1:8000")
    run(tmp_path, "--hosts-key=~/k.pem", "--runtime-dir=~/there", "--device=CPU")
    agent_command.load_client_context.assert_called_once_with(tmp_path / "k.pem")
    config, runtime, *_ = agent_loop.call_args.args
    assert config.device is Device.CPU and runtime.path == tmp_path / "there"


def test_infinite_timeout_becomes_finite(agent_loop, tmp_path):
    run(tmp_path, "--ports=8312", "--shutdown-timeout=inf")
    assert agent_command.ClientPorts.call_args.args[0].drain_timeout_s == FOREVER_S


def test_watchdog_flags_are_passed_on(agent_loop, tmp_path):
    run(tmp_path, "--watchdog-flags=--mode observe")
    assert agent_loop.call_args.args[0].for_node(tmp_path).watchdog_options[-2:] == ("--mode", "observe")


POLICY = ClientPolicy(is_loopback=False, requires_tls=False, requires_client_certs=False, max_body_bytes=1 << 20)


def accepts_clients(node):
    node._poll_client_ports()
    return node._clients.poll.call_args.args == (POLICY,)


async def test_clients_are_refused_until_joined_and_while_the_head_node_is_unresponsive(monkeypatch, tmp_path):
    node = on_eight_gpus(None, monkeypatch, tmp_path)
    node._clients, node._proxy.unacked_s = Mock(), 0.0
    await node._on_message(HeadHeartbeat("joining"))
    accepted = [accepts_clients(node)]
    await node._on_message(HeadHeartbeat(None, client_policy=POLICY))
    for node._proxy.unacked_s in (agent.REFUSE_CLIENTS_AFTER_S, agent.REFUSE_CLIENTS_AFTER_S + 0.1, 0.0):
        accepted.append(accepts_clients(node))
    await node._on_message(HeadHeartbeat("joining"))  # the next supervisor
    assert [*accepted, accepts_clients(node)] == [False, True, False, True, True]


async def test_resets_follow_the_automation_of_the_head_node(monkeypatch, tmp_path):
    node = on_eight_gpus(None, monkeypatch, tmp_path)
    node._node.ranks, node._head = SimpleNamespace(pids={}), Mock(silent_s=0.0)
    assert not node.get_watched_ranks().allows_resets
    for is_on in (False, True):
        await node._on_message(HeadHeartbeat(None, allows_resets=is_on))
        assert node.get_watched_ranks().allows_resets is is_on
    node._head.silent_s = agent.SILENT_AFTER_S
    assert not node.get_watched_ranks().allows_resets


async def test_stopping_agent_accepts_clients_only_while_the_daemon_drains(monkeypatch, tmp_path):
    node = on_eight_gpus(None, monkeypatch, tmp_path)
    node._joined, node._daemon_id, node._stop_after_drain = True, "daemon", AsyncMock()
    node._clients, node._proxy.unacked_s = Mock(drain_timeout_s=0.0), 0.0
    await node._on_message(HeadHeartbeat(None, client_policy=POLICY))
    node.stop()
    assert not accepts_clients(node)
    await node._on_message(ShutdownStarted(3600.0))
    assert accepts_clients(node)
    await node._tasks.drain(30.0)


async def test_verdicts_are_resent_after_each_supervisors_first_fence(monkeypatch, tmp_path):
    node = on_eight_gpus(None, monkeypatch, tmp_path)
    node._tasks, node._join = Mock(), Mock()
    resent = []
    for message in (JoinConfig("daemon", Mock()), FenceEpoch(2), FenceEpoch(3)) * 2:
        before = node._node.watchdog_handler.bindings()["instance"]
        await node._on_message(message)
        resent.append(node._node.watchdog_handler.bindings()["instance"] != before)
    assert resent == [False, True, False] * 2


def with_a_rank(monkeypatch, tmp_path, silent_s=0.0, **config):
    node = on_eight_gpus(None, monkeypatch, tmp_path)
    node._config, node._joined, node._daemon_id = replace(node._config, **config), True, "daemon"
    node._node.ranks, node._head, node.report = Mock(pids={(2, 7): (98,)}), Mock(silent_s=silent_s), Mock()
    node._proxy, node._clients = Mock(last_error=None, pop_cut_off=lambda before: []), AsyncMock(drain_timeout_s=0.0)
    return node


@pytest.mark.parametrize(
    ("silent_s", "config", "killed"),
    [(899, {}, False), (901, {}, True), (21, {"once": True}, True), (11, {"head_timeout_s": 10}, True)],
)
async def test_ranks_wait_for_a_head_until_the_timeout(monkeypatch, tmp_path, silent_s, config, killed):
    node = with_a_rank(monkeypatch, tmp_path, silent_s, **config)
    node._join = AsyncMock()
    await node._on_message(JoinConfig("daemon", Mock(), head_timeout_s=900))
    node._check_head()
    assert node._node.ranks.kill_all.called is killed


@pytest.mark.parametrize(("keep_ranks", "once"), [(False, False), (True, False), (True, True)])
async def test_only_a_handover_leaves_the_ranks_running(monkeypatch, tmp_path, keep_ranks, once):
    node = with_a_rank(monkeypatch, tmp_path, once=once)
    await node._on_message(Shutdown(keep_ranks))
    assert node._node.ranks.kill_all.called is (once or not keep_ranks)


@pytest.mark.parametrize("end", ["moved", "rejected", "head lost"])
async def test_stopping_agent_waits_for_its_ranks_to_move(monkeypatch, tmp_path, end):
    monkeypatch.setattr(agent, "JOB_STOP_WINDOW_S", 0.0)
    node = with_a_rank(monkeypatch, tmp_path, drain_timeout_s=3600.0)
    node.stop()
    assert not (await asyncio.wait([node._exit_code], timeout=0.2))[0] and node.unready_reason()
    await node._on_message(JoinAccepted())  # from the next supervisor
    assert [type(call.args[0]) for call in node.report.call_args_list] == [AgentLeaving] * 2
    if end == "moved":
        node._node.ranks.pids = {}
    elif end == "rejected":
        await node._on_message(LeaveRejected("too few ranks would remain"))
    else:
        node._head.silent_s = agent.ABANDON_LEAVE_AFTER_S
    assert await asyncio.wait_for(node._exit_code, 30) == 0
