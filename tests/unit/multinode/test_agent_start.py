"""What an agent makes of its flags, and of the GPUs that it finds."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.cli import make_parser
from elastic_daemon.cli.commands import agent as agent_command
from elastic_daemon.cli.commands.agent import run_agent
from elastic_daemon.errors import ConfigError
from elastic_daemon.multinode import agent
from elastic_daemon.settings import environment
from elastic_daemon.settings.schema import FOREVER_S, Device
from elastic_daemon.watchdog_link.gpus import VISIBLE_DEVICES_ENV
from elastic_daemon.watchdog_link.handler import GpusBody
from elastic_daemon.wire.node_messages import FenceEpoch, JoinConfig
from tests.unit.watchdog_link.test_link import listing
from watchdog.policy.state import STATE_FILE_NAME


def on_eight_gpus(ranks, monkeypatch, tmp_path, visible=None):
    """One of them cannot be read."""
    listed = listing(*(None if index == 3 else f"GPU-{index}" for index in range(8)))
    monkeypatch.delenv(VISIBLE_DEVICES_ENV, raising=False)
    if visible is not None:
        monkeypatch.setenv(VISIBLE_DEVICES_ENV, visible)
    monkeypatch.setattr(agent, "query_gpus", AsyncMock(return_value=listed))
    monkeypatch.setattr(agent, "ZygoteProcess", Mock())
    return agent.Agent(
        agent.AgentConfig("b", "0.1.0", Device.CUDA, ranks, "lo"), Mock(path=tmp_path), Mock(), Mock(), Mock()
    )


def gpus_for(ranks, monkeypatch, tmp_path):
    return asyncio.run(on_eight_gpus(ranks, monkeypatch, tmp_path)._find_gpus())


def test_its_watchdog_is_told_where_the_gpus_of_ranks_are(monkeypatch, tmp_path):
    made = on_eight_gpus(None, monkeypatch, tmp_path)
    asyncio.run(made._find_gpus())
    made._ranks, made._rank_gpus = SimpleNamespace(rank_pids={(2, 7): (98, 99)}), {(2, 7): ("GPU-4", "GPU-5")}
    [row] = made._watchdog_handler.bindings()["ranks"]
    assert (row["gpu"], row["slot"], row["heartbeat"]) == ("GPU-4", "slot-4", None)
    assert row["gpus"] == [{"gpu": "GPU-4", "slot": "slot-4"}, {"gpu": "GPU-5", "slot": "slot-5"}]


def test_a_new_gpu_of_others_is_told_of_once(monkeypatch, tmp_path):
    made = on_eight_gpus(None, monkeypatch, tmp_path, visible="0")
    asyncio.run(made._find_gpus())
    body = GpusBody(gpus=[{"uuid": "GPU-new", "index": 1, "slot": "slot-1", "fit": True, "verdict": "ok"}])
    with capture_logs() as logs:
        made._watchdog_handler.on_gpus(body)
        made._watchdog_handler.on_gpus(body)
    assert [(line["event"], line["gpu"]) for line in logs] == [("gpu_not_ours", "GPU-new")]


@pytest.mark.parametrize(("ranks", "said"), [(8, ["gpus_missing"]), (7, []), (None, [])])
def test_it_joins_with_the_gpus_that_are_left(monkeypatch, tmp_path, ranks, said):
    with capture_logs() as logs:
        assert len(gpus_for(ranks, monkeypatch, tmp_path)) == 7
    assert [line["event"] for line in logs] == ["gpus_unread", *said]


def test_it_does_not_choose_among_more_gpus_than_ranks(monkeypatch, tmp_path):
    with pytest.raises(ConfigError, match="has 7 GPUs"):
        gpus_for(6, monkeypatch, tmp_path)


@pytest.mark.parametrize("device", Device)
def test_only_simulated_gpus_are_remembered_in_the_runtime_directory(monkeypatch, tmp_path, device):
    monkeypatch.setattr(agent, "ZygoteProcess", Mock())
    made = agent.Agent(agent.AgentConfig("b", "0.1.0", device, 1, "lo"), Mock(path=tmp_path), Mock(), Mock(), Mock())
    assert ("--state-dir" in made._watchdog._command) is (device is Device.CPU)


def test_quarantine_of_an_earlier_agent_is_kept(monkeypatch, tmp_path):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "lasting"))
    (tmp_path / "state").mkdir()
    for contents in ("first", "second"):
        (tmp_path / "state" / STATE_FILE_NAME).write_text(contents)
        agent._migrate_watchdog_state(tmp_path)
        assert (tmp_path / "lasting" / STATE_FILE_NAME).read_text() == "first"


def run(tmp_path, *flags, first="127.0.0.1:8311"):
    line = ["agent", first, "--hosts-key", str(tmp_path / "hosts.pem"), "--runtime-dir", str(tmp_path / "run"), *flags]
    return run_agent(make_parser().parse_args(line))


def test_modelscope_needs_its_package_on_each_host(clean_environment, tmp_path):
    clean_environment.setenv("ELASTIC_LOG_LEVEL", "info")  # so that it is put back
    clean_environment.setenv(environment.MODELSCOPE_ENV_VAR, "1")
    clean_environment.setattr(environment, "find_spec", lambda _: None)
    with pytest.raises(ConfigError, match="pip install modelscope, or unset it"):
        run(tmp_path)


@pytest.fixture
def take_part(clean_environment):
    """In the place of all that follows the checks."""
    clean_environment.setenv("ELASTIC_LOG_LEVEL", "info")  # so that it is put back
    for name in (
        "load_client_context",
        "bind_listener",
        "prepare_process",
        "configure_logging",
        "_wait_for_local_address",
        "find_interface",
    ):
        clean_environment.setattr(agent_command, name, Mock())
    clean_environment.setattr(agent_command, "ClientPorts", Mock())
    clean_environment.setattr(agent_command, "_run_agent_loop", made := AsyncMock())
    return made


@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("--shutdown-timeout=nan", "--shutdown-timeout"),
        ("--shutdown-timeout=-1", "--shutdown-timeout"),
        ("--host=127.0.0.1:8312", "--host: expected the address"),
        ("--host=", "--host: it is empty"),
        ("--runtime-dir=", "--runtime-dir: it is empty"),
        ("--hosts-key=$HOME/k.pem", "--hosts-key: variables are not expanded"),
        ("--ports=8312,8312", "each once"),
    ],
)
def test_flags_are_refused_as_by_serve(take_part, tmp_path, flag, said):
    with pytest.raises(ConfigError, match=said):
        run(tmp_path, flag)


@pytest.mark.parametrize("port", [0, 99999])
def test_the_first_host_has_a_port_that_can_be(take_part, tmp_path, port):
    with pytest.raises(ConfigError, match="expected the address and port"):
        run(tmp_path, first=f"127.0.0.1:{port}")


@pytest.mark.parametrize("variable", ["ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT"])
def test_variables_of_the_log_are_checked(take_part, monkeypatch, tmp_path, variable):
    monkeypatch.setenv(variable, "verbose")
    with pytest.raises(ConfigError, match=variable):
        run(tmp_path)


def test_flags_are_read_as_by_serve_and_variables_of_a_daemon_are_not(take_part, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("ELASTIC_PORT", "tcp://10.0.0.1:8000")
    run(tmp_path, "--hosts-key=~/k.pem", "--runtime-dir=~/there", "--device=CPU")
    agent_command.load_client_context.assert_called_once_with(tmp_path / "k.pem")
    place, runtime, *_ = take_part.call_args.args
    assert place.device is Device.CPU and runtime.path == tmp_path / "there"


def test_an_endless_timeout_is_one_that_clocks_can_take(take_part, tmp_path):
    run(tmp_path, "--ports=8312", "--shutdown-timeout=inf")
    assert agent_command.ClientPorts.call_args.args[-1] == FOREVER_S


def test_its_watchdog_gets_the_flags_for_it(take_part, monkeypatch, tmp_path):
    monkeypatch.setattr(agent, "ZygoteProcess", Mock())
    run(tmp_path, "--watchdog-flags=--mode observe")
    made = agent.Agent(take_part.call_args.args[0], Mock(path=tmp_path), Mock(), Mock(), Mock())
    assert made._watchdog._command[-2:] == ("--mode", "observe")


def test_clients_are_refused_while_the_first_host_does_not_answer(monkeypatch, tmp_path):
    one = on_eight_gpus(None, monkeypatch, tmp_path)
    one._joined, one._tasks, one._clients = True, Mock(spawn=asyncio.run), Mock(open=AsyncMock())
    done = []
    for one._proxy.unacked_s in (agent.REFUSE_CLIENTS_AFTER_S, agent.REFUSE_CLIENTS_AFTER_S + 0.1, 0.0, 0.0):
        one._check_link()
        done.append((one._clients.stop_listening.call_count, one._clients.open.await_count))
    assert done == [(0, 0), (1, 0), (1, 1), (1, 1)]


def test_each_supervisor_hears_the_verdicts_again_once_it_can_act(monkeypatch, tmp_path):
    one = on_eight_gpus(None, monkeypatch, tmp_path)
    one._ranks, one._tasks, one._join = SimpleNamespace(rank_pids={}), Mock(), Mock()
    anew = []
    for message in (JoinConfig("life", Mock()), FenceEpoch(2), FenceEpoch(3)) * 2:
        before = one._watchdog_handler.bindings()["instance"]
        asyncio.run(one._on_message(message))
        anew.append(one._watchdog_handler.bindings()["instance"] != before)
    assert anew == [False, True, False] * 2
