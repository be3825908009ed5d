"""A line of `vllm serve` for several hosts means the same here."""

from __future__ import annotations

import pytest

from elastic_daemon.cli import entrypoint
from elastic_daemon.cli.commands.serve_multinode import (
    DEFAULT_RPC_PORT,
    DEFAULT_SUPERVISOR_PORT,
    ExternalLb,
    MultiNodeArgs,
    parse_multinode_flags,
)
from elastic_daemon.errors import ConfigError
from elastic_daemon.master import systemd_shim
from elastic_daemon.supervisor.reload import diff_settings
from tests.unit.cli.command_line import run

OTHERS = ("--max-model-len", "4096", "--trust-remote-code", "--seed", "-1")


def read(line: str, ranks: int | None = 16) -> MultiNodeArgs | None:
    return parse_multinode_flags([*OTHERS[:2], *line.split(), *OTHERS[2:]], ranks)


@pytest.mark.parametrize(
    "line",
    ["", "--data-parallel-size-local 16", "-dpl=16 --data-parallel-address 10.0.0.1 -dpp 13345", "-dpa 10.0.0.1"],
)
def test_with_all_ranks_here_nothing_changes(line: str) -> None:
    assert read(line) is None


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("-dpl 8 -dpa 10.0.0.1 -dpp 13345", MultiNodeArgs("10.0.0.1:13345", 8, False, OTHERS)),
        (
            "--data_parallel_size_local=8 --data_parallel_address=10.0.0.1 --data-parallel-start-rank 0",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHERS),
        ),
        ("--headless -dpl 8 -dpr 8 -dpa localhost", MultiNodeArgs(f"127.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHERS)),
        (
            "--headless --data-parallel_addr=10.0.0.1 --data-parallel-rpc 7",
            MultiNodeArgs("10.0.0.1:7", None, True, OTHERS),
        ),
        (
            "-dph -dpl 8 -dpa 10.0.0.1 --no-data-parallel-hybrid-lb",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHERS),
        ),
        ("--headless -dpa 10.0.0.1", MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", None, True, OTHERS)),
    ],
)
def test_first_and_further_hosts(line: str, found: MultiNodeArgs) -> None:
    assert read(line) == found


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("-dph -dpl 8 -dpa 10.0.0.1", MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHERS, ExternalLb())),
        (
            "-dph -dpl 8 -dpr 8 -dpa 10.0.0.1",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHERS, ExternalLb()),
        ),
        ("-dpl 8 -dpr 8 -dpa 10.0.0.1", MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHERS, ExternalLb())),
        ("-dpe -dpn 0", MultiNodeArgs(f"127.0.0.1:{DEFAULT_RPC_PORT}", 1, False, OTHERS, ExternalLb(0))),
        ("--data_parallel_rank=3 -dpp 7", MultiNodeArgs("127.0.0.1:7", 1, True, OTHERS, ExternalLb(3))),
        (
            "-dpm -dpl 8 -dpr 8 -dpa 10.0.0.1 --data-parallel-supervisor-port=8208",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHERS, ExternalLb(None, 8, 8208)),
        ),
        ("-dpm -dpl 16", MultiNodeArgs(None, None, False, OTHERS, ExternalLb(None, 16, DEFAULT_SUPERVISOR_PORT))),
        ("-dph -dpl 16", MultiNodeArgs(None, None, False, OTHERS)),
    ],
)
def test_hosts_with_a_balancer_before_them(line: str, found: MultiNodeArgs) -> None:
    assert read(line) == found


def test_the_first_rank_alone_says_nothing_of_hosts() -> None:
    assert read("-dpn 0") is None
    assert parse_multinode_flags(["-dpn", "0"], 2, has_key=True) == MultiNodeArgs(
        f"127.0.0.1:{DEFAULT_RPC_PORT}", 1, False, (), ExternalLb(0)
    )


def test_a_port_for_each_rank_and_one_for_probes() -> None:
    assert ExternalLb().more_ports(0) == ()
    assert ExternalLb(None, 3, 9256).more_ports(8000) == (8001, 8002, 9256)
    with pytest.raises(ConfigError, match="ranks have the ports 8000 to 8002"):
        ExternalLb(None, 3, 8002).more_ports(8000)
    for port in (0, 65534):
        with pytest.raises(ConfigError, match="3 ports in a row"):
            ExternalLb(None, 3, 9256).more_ports(port)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("-dpl 8", "this host's address with --data-parallel-address"),
        ("--headless", "the first host's address"),
        ("-dpl 8 -dph -dpm", "one way to balance"),
        ("-dpn 1 -dph -dpl 8", "one way to balance"),
        ("-dpl 8 -dph --headless -dpa 10.0.0.1", "has no server"),
        ("-dph", "Give --data-parallel-size-local"),
        ("-dpm -dpl 1", "Give --data-parallel-size-local, 2 or more"),
        ("-dpe", "Give --data-parallel-rank"),
        ("-dpn 1 -dpl 2", "a server for each rank has one"),
        ("-dpn 16", "expected 0 to 15"),
        (f"-dpl 8 -dpa {'a' * 70}", "no name of a host"),
    ],
)
def test_what_cannot_be(line: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        read(line)


@pytest.fixture
def begun(clean_environment, tmp_path):
    """What `serve` would go on with: the sources of a first host, or what a further one knows of hosts."""
    found = []
    clean_environment.chdir(tmp_path)
    clean_environment.setattr(entrypoint, "run_serve", lambda sources, _: found.append(sources) or 0)
    clean_environment.setattr(entrypoint, "run_worker_node", lambda hosts, _: found.append(hosts) or 0)

    def begin(line, **environ):
        for name, value in environ.items():
            clean_environment.setenv(name, value)
        assert run("serve", "org/big", *line.split()) == 0
        return found.pop()

    return begin


def test_the_number_of_all_ranks_may_be_the_default(begun):
    assert begun("", ELASTIC_ENGINE_FLAGS="-dpl 4").load().settings.hosts_listen is None


def test_a_stored_first_rank_without_a_key_is_one_host(begun):
    settings = begun("", ELASTIC_ENGINE_FLAGS="--data-parallel-rank 0 -dpa 10.0.0.1").load().settings
    assert (settings.hosts_listen, settings.host) == (None, "127.0.0.1")


def test_the_command_line_wins_over_flags_for_hosts_from_elsewhere(begun):
    own = "--hosts-key k --hosts-listen 10.0.0.2:7"
    settings = begun(own, ELASTIC_ENGINE_FLAGS="-dpl 2 -dpa 10.0.0.1").load().settings
    assert (settings.hosts_listen, settings.local_ranks) == ("10.0.0.2:7", 2)
    assert begun(f"{own} -dpp 8").load().settings.hosts_listen == "10.0.0.1:8"


def test_the_number_of_all_ranks_may_be_given_elsewhere(begun):
    assert begun("-dpl 4", ELASTIC_DATA_PARALLEL_SIZE="4").load().settings.hosts_listen is None


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("v.yaml", "data-parallel-size-local: 2\ndata-parallel-address: 10.0.0.1\ndata-parallel-rpc-port: 1\nseed: 1"),
        ("c.toml", "[vllm]\ndata_parallel_size_local = 2\nseed = 1\ndata_parallel_address = '10.0.0.1'"),
        ("c.toml", "engine_flags = '-dpl 2 --seed=1 --data_parallel_addr=10.0.0.1 -dpp 1'"),
    ],
)
def test_flags_for_hosts_count_in_a_file(begun, tmp_path, name, text):
    (tmp_path / name).write_text(text)
    line = f"--config {name} -dp 4 -dpp 7 --hosts-key k"
    sources = begun(line)
    first = sources.load().settings
    assert (first.hosts_listen, first.local_ranks) == ("10.0.0.1:7", 2)
    assert first.vllm_flags == ("--model", "org/big", "--seed=1")
    assert begun(f"{line} --headless -O2") == MultiNodeArgs("10.0.0.1:7", 2, True, ("-O2",))
    (tmp_path / name).write_text(text.replace("10.0.0.1", "10.0.0.2"))
    assert diff_settings(first, sources.load().settings).needs_restart, "a restart of the service would pass over it"


def test_a_bad_flag_for_hosts_is_told_with_its_line(clean_environment, tmp_path, capsys):
    (file := tmp_path / "v.yaml").write_text("data-parallel-size-local: two")
    assert run("config", "--config", str(file)) == 2
    assert capsys.readouterr().err.endswith(f"'two' ({file}:1)\n")


@pytest.mark.parametrize("more", ["", "-dph", "--headless", "-dph -dpr 2"])
def test_settings_are_judged_with_what_flags_for_hosts_say(clean_environment, more):
    assert run("config", *f"-dp 4 -dpl 2 -dpa 10.0.0.1 --hosts-key k --survive-hosts 1 {more}".split()) == 0


@pytest.mark.parametrize("line", ["-dpl 2", "--port 70000", "--config none.toml"])
@pytest.mark.parametrize(("command", "times"), [("serve", 1), ("config", 0)])
def test_a_restart_with_a_bad_setting_lets_the_last_daemon_finish(clean_environment, command, times, line):
    told = []
    clean_environment.setattr(systemd_shim, "find_service_context", lambda _: "service")
    clean_environment.setattr(systemd_shim, "stop_detached_daemon", lambda place, _: told.append(place))
    assert run(command, *line.split()) == 2
    assert told == ["service"] * times
