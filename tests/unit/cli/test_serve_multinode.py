"""Tests that multi-node `vllm serve` command lines keep their meaning."""

import os
import stat

import pytest

from bench.lib.ports import find_free_ports
from elastic_daemon.cli.commands import serve_or_config
from elastic_daemon.cli.commands.serve_multinode import (
    DEFAULT_RPC_PORT,
    DEFAULT_SUPERVISOR_PORT,
    ExternalLb,
    MultiNodeArgs,
    parse_multinode_flags,
)
from elastic_daemon.cluster.certificates import CertificateAuthority
from elastic_daemon.cluster.ray import discovery
from elastic_daemon.cluster.ray.discovery import RayNode
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.reload import diff_settings
from tests.unit.cli.command_line import run

OTHER_FLAGS = ("--max-model-len", "4096", "--trust-remote-code", "--seed", "-1")


def parse(line: str, ranks: int | None = 16) -> MultiNodeArgs | None:
    return parse_multinode_flags([*OTHER_FLAGS[:2], *line.split(), *OTHER_FLAGS[2:]], ranks)


@pytest.mark.parametrize(
    "line",
    ["", "--data-parallel-size-local 16", "-dpl=16 --data-parallel-address 10.0.0.1 -dpp 13345", "-dpa 10.0.0.1"],
)
def test_all_ranks_local_is_single_node(line: str) -> None:
    assert parse(line) is None


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-dpl 8 -dpa 10.0.0.1 -dpp 13345", MultiNodeArgs("10.0.0.1:13345", 8, False, OTHER_FLAGS)),
        (
            "--data_parallel_size_local=8 --data_parallel_address=10.0.0.1 --data-parallel-start-rank 0",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHER_FLAGS),
        ),
        (
            "--headless -dpl 8 -dpr 8 -dpa head0",
            MultiNodeArgs(f"head0:{DEFAULT_RPC_PORT}", 8, True, OTHER_FLAGS),
        ),
        (
            "--headless --data-parallel_addr=10.0.0.1 --data-parallel-rpc 7",
            MultiNodeArgs("10.0.0.1:7", None, True, OTHER_FLAGS),
        ),
        (
            "-dph -dpl 8 -dpa 10.0.0.1 --no-data-parallel-hybrid-lb",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHER_FLAGS),
        ),
        ("-n 2 --master-addr 10.0.0.1", MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHER_FLAGS)),
        (
            "--nnodes 4 --node-rank 3 --master-addr 10.0.0.1 --headless",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 4, True, OTHER_FLAGS),
        ),
        ("--headless -dpa 10.0.0.1", MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", None, True, OTHER_FLAGS)),
    ],
)
def test_head_and_worker_nodes(line: str, expected: MultiNodeArgs) -> None:
    assert parse(line) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "-dph -dpl 8 -dpa 10.0.0.1",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, False, OTHER_FLAGS, ExternalLb()),
        ),
        (
            "-dph -dpl 8 -dpr 8 -dpa 10.0.0.1",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHER_FLAGS, ExternalLb()),
        ),
        (
            "-dpl 8 -dpr 8 -dpa 10.0.0.1",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHER_FLAGS, ExternalLb()),
        ),
        ("-dpe -dpn 0", MultiNodeArgs(f"127.0.0.1:{DEFAULT_RPC_PORT}", 1, False, OTHER_FLAGS, ExternalLb(0))),
        ("--data_parallel_rank=3 -dpp 7", MultiNodeArgs("127.0.0.1:7", 1, True, OTHER_FLAGS, ExternalLb(3))),
        (
            "-dpm -dpl 8 -dpr 8 -dpa 10.0.0.1 --data-parallel-supervisor-port=8208",
            MultiNodeArgs(f"10.0.0.1:{DEFAULT_RPC_PORT}", 8, True, OTHER_FLAGS, ExternalLb(None, 8, 8208)),
        ),
        ("-dpm -dpl 16", MultiNodeArgs(None, None, False, OTHER_FLAGS, ExternalLb(None, 16, DEFAULT_SUPERVISOR_PORT))),
        ("-dph -dpl 16", MultiNodeArgs(None, None, False, OTHER_FLAGS)),
    ],
)
def test_external_load_balancer_modes(line: str, expected: MultiNodeArgs) -> None:
    assert parse(line) == expected


def test_rank_zero_alone_is_single_node() -> None:
    assert parse("-dpn 0") is None
    assert parse_multinode_flags(["-dpn", "0"], 2, has_key=True) == MultiNodeArgs(
        f"127.0.0.1:{DEFAULT_RPC_PORT}", 1, False, (), ExternalLb(0)
    )


def test_multi_port_mode_ports() -> None:
    assert ExternalLb().more_ports(0) == ()
    assert ExternalLb(None, 3, 9256).more_ports(8000) == (8001, 8002, 9256)
    with pytest.raises(ConfigError, match=r"--data-parallel-supervisor-port 8002.*8000 to 8002"):
        ExternalLb(None, 3, 8002).more_ports(8000)
    for port in (0, 65534):
        with pytest.raises(ConfigError, match=f"3 consecutive ports.*--port {port}"):
            ExternalLb(None, 3, 9256).more_ports(port)


@pytest.mark.parametrize(
    ("line", "pattern"),
    [
        ("-dpl 8", "--data-parallel-size-local 8.*--data-parallel-address.*this node"),
        ("--headless", "--headless.*--data-parallel-address.*head node"),
        ("-dpl 8 -dph -dpm", "hybrid-lb.*multi-port-external-lb"),
        ("-dpn 1 -dph -dpl 8", "hybrid-lb.*--data-parallel-external-lb"),
        ("-dpl 8 -dph --headless -dpa 10.0.0.1", "hybrid-lb.*--headless"),
        ("-dph", "hybrid-lb.*--data-parallel-size-local"),
        ("-dpm -dpl 1", "multi-port-external-lb.*--data-parallel-size-local.* 2"),
        ("-dpe", "external-lb.*--data-parallel-rank"),
        ("-dpn 1 -dpl 2", "--data-parallel-size-local 2:.* 1"),
        ("--nnodes 32", "--nnodes 32:.*--data-parallel-size"),
        ("--nnodes 2 --node-rank 2", "--node-rank 2:.*0 to 1"),
        ("-dpb ray --headless", "--data-parallel-backend ray"),
        ("-dpn 16", "--data-parallel-rank 16:.*0 to 15"),
    ],
)
def test_invalid_combinations_are_rejected(line: str, pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        parse(line)


@pytest.fixture
def serve(clean_environment, tmp_path):
    """Run `serve` without starting anything. Return a head node's sources, or a worker node's role."""
    calls = []
    clean_environment.chdir(tmp_path)
    clean_environment.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    clean_environment.setattr(
        "elastic_daemon.cli.commands.serve.run_serve", lambda sources, _: calls.append(sources) or 0
    )
    clean_environment.setattr(serve_or_config, "run_worker_node", lambda multinode, _: calls.append(multinode) or 0)

    def start(line, **environ):
        for name, value in environ.items():
            clean_environment.setenv(name, value)
        assert run("serve", "org/big", *line.split()) == 0
        return calls.pop()

    return start


def test_local_size_equal_to_default_size_is_single_node(serve):
    assert serve("", ELASTIC_ENGINE_FLAGS="-dpl 4").load().settings.hosts_listen is None


def test_configured_rank_zero_without_key_is_single_node(serve):
    settings = serve("", ELASTIC_ENGINE_FLAGS="--data-parallel-rank 0 -dpa 10.0.0.1").load().settings
    assert (settings.hosts_listen, settings.host) == (None, "127.0.0.1")


def test_command_line_overrides_configured_multinode_flags(serve):
    own_flags = "--hosts-key k --hosts-listen 10.0.0.2:7"
    settings = serve(own_flags, ELASTIC_ENGINE_FLAGS="-dpl 2 -dpa 10.0.0.1").load().settings
    assert (settings.hosts_listen, settings.local_ranks) == ("10.0.0.2:7", 2)
    assert serve(f"{own_flags} -dpp 8").load().settings.hosts_listen == "10.0.0.1:8"


def test_data_parallel_size_from_environment(serve):
    assert serve("-dpl 4", ELASTIC_DATA_PARALLEL_SIZE="4").load().settings.hosts_listen is None


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("v.yaml", "data-parallel-size-local: 2\ndata-parallel-address: 10.0.0.1\ndata-parallel-rpc-port: 1\nseed: 1"),
        ("c.toml", "[vllm]\ndata_parallel_size_local = 2\nseed = 1\ndata_parallel_address = '10.0.0.1'"),
        ("c.toml", "engine_flags = '-dpl 2 --seed=1 --data_parallel_addr=10.0.0.1 -dpp 1'"),
    ],
)
def test_multinode_flags_in_config_file(serve, tmp_path, name, text):
    (tmp_path / name).write_text(text)
    line = f"--config {name} -dp 4 -dpp 7 --hosts-key k"
    sources = serve(line)
    settings = sources.load().settings
    assert (settings.hosts_listen, settings.local_ranks) == ("10.0.0.1:7", 2)
    assert settings.vllm_flags == ("--model", "org/big", "--seed=1")
    assert serve(f"{line} --headless -O2") == MultiNodeArgs("10.0.0.1:7", 2, True, ("-O2",))
    (tmp_path / name).write_text(text.replace("10.0.0.1", "10.0.0.2"))
    assert diff_settings(settings, sources.load().settings).needs_restart, "a service restart would miss the change"


def test_invalid_multinode_flag_reports_file_and_line(clean_environment, tmp_path, capsys):
    (file := tmp_path / "v.yaml").write_text("data-parallel-size-local: two")
    assert run("config", "--config", str(file)) == 2
    assert capsys.readouterr().err.endswith(f"'two' ({file}:1)\n")


@pytest.mark.parametrize("extra_flags", ["", "-dph", "--headless", "-dph -dpr 2"])
def test_settings_are_validated_after_applying_multinode_flags(clean_environment, extra_flags):
    assert run("config", *f"-dp 4 -dpl 2 -dpa 10.0.0.1 --hosts-key k --survive-hosts 1 {extra_flags}".split()) == 0


GPUSTACK = "--data-parallel-backend ray -dp 2 --data-parallel-size-local 1 --enable-elastic-ep -dpa 10.0.0.1"


@pytest.mark.parametrize(
    ("line", "node", "expected"),
    [
        (GPUSTACK, None, (None, None, None, None)),
        (GPUSTACK, RayNode("10.0.0.9", 4, 2, 2), ("ray", "10.0.0.1", 1, 1)),
        ("-dpb ray -dp 16", RayNode("10.0.0.9", 8, 8, 8), ("ray", "10.0.0.9", 8, 8)),
        ("-dpb ray -dp 16", RayNode("10.0.0.9", 3, 8, 8), ("ray", "10.0.0.9", 3, 8)),
        ("-dpb ray -dp 4", RayNode("10.0.0.9", 8, 4, 4), ("ray", "10.0.0.9", 8, 4)),
        ("-dpb ray -dp 16", RayNode("10.0.0.9", 0, 0, 8), ("ray", "10.0.0.9", 0, 8)),
        ("-dpb ray -dp 4 -dpl 4 --elastic-ep-max-dp-size 6", RayNode("10.0.0.9", 6, 6, 6), ("ray", "10.0.0.9", 6, 6)),
        ("-dpb ray -dp 2", RayNode("10.0.0.9", 0, 0, 0), ("ray", "10.0.0.9", 0, 1)),
        ("-dpb ray -dp 8 --ranks-per-host 4", RayNode("10.0.0.9", 0, 0, 0), ("ray", "10.0.0.9", 0, 4)),
    ],
)
def test_ray_backend_uses_the_cluster_if_there_is_one(serve, monkeypatch, line, node, expected):
    monkeypatch.setattr(serve_or_config, "find_ray_node", lambda *_: node)
    settings = serve(line).load().settings
    address = settings.hosts_listen and settings.hosts_listen.removesuffix(f":{DEFAULT_RPC_PORT}")
    assert (settings.agents, address, settings.local_ranks, settings.ranks_per_host) == expected
    assert not {"ray", "-dpl", "--data-parallel-size-local"} & set(settings.vllm_flags)
    if node is not None:
        CertificateAuthority(settings.hosts_key)  # raises unless the key can sign the agents' certificates


@pytest.mark.parametrize(("strategy", "per_node"), [("strict", 2), ("fill", 8)])
def test_ray_pack_strategy_sizes_the_other_nodes(serve, monkeypatch, strategy, per_node):
    monkeypatch.setattr(serve_or_config, "find_ray_node", lambda *_: RayNode("10.0.0.9", 4, 4, 8))
    settings = serve("-dpb ray -dp 16 -dpl 2", VLLM_RAY_DP_PACK_STRATEGY=strategy).load().settings
    assert (settings.local_ranks, settings.ranks_per_host) == (2, per_node)


@pytest.mark.parametrize("line", ["-dpb ray", "--agents ray --local-ranks 2 --hosts-listen 10.0.0.1:7 --hosts-key k"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("VLLM_RAY_DP_PACK_STRATEGY", "span"),
        ("VLLM_RAY_DP_PACK_STRATEGY", "pack"),
        ("VLLM_RAY_PER_WORKER_GPUS", "0.5"),
        ("VLLM_RAY_BUNDLE_INDICES", "0"),
    ],
)
def test_unsupported_ray_variable_is_refused_by_name(clean_environment, capsys, line, name, value):
    clean_environment.setattr(serve_or_config, "find_ray_node", lambda *_: None)
    clean_environment.setenv(name, value)
    assert run("config", *line.split()) == 2
    assert f"{name}={value}" in capsys.readouterr().err


def test_unreachable_ray_address_is_a_failed_start(clean_environment):
    clean_environment.setenv("RAY_ADDRESS", f"127.0.0.1:{find_free_ports(1)}")
    assert run("config", "--data-parallel-backend", "ray") == 3


def test_ray_address_without_ray_is_not_ignored(clean_environment):
    clean_environment.setattr(discovery, "find_spec", lambda _: None)
    assert discovery._describe_node("GPU") is None
    clean_environment.setenv("RAY_ADDRESS", "auto")
    with pytest.raises(ConnectionError, match="RAY_ADDRESS"):
        discovery._describe_node("GPU")


def test_servers_on_one_machine_share_a_private_key(serve):
    line = "-dp 2 --data-parallel-rank 0 --enable-fault-tolerance"
    key = serve(line).load().settings.hosts_key
    content = key.read_bytes()
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert serve(line).load().settings.hosts_key.read_bytes() == content
    assert serve("-dp 2 -dpn 1 -dpa localhost").head_address == f"localhost:{DEFAULT_RPC_PORT}"
    assert run("serve", *line.split(), "-dpa", "10.0.0.1") == 2, "other machines need a copy of the operator's key"


@pytest.mark.parametrize(
    ("line", "variable", "file"),
    [
        ("--elastic-ep-max-dp-size 6", "", ""),
        ("--elastic_ep_max_dp=6", "", "max_ranks = 5"),
        ("", "--elastic-ep-max-dp-size 6", "max_ranks = 5"),
        ("--seed 1", "", "[vllm]\nelastic_ep_max_dp_size = 6"),
        ("--max-ranks 6 --elastic-ep-max-dp-size 8", "", ""),
    ],
)
def test_max_dp_size_is_max_ranks_from_every_source(serve, tmp_path, line, variable, file):
    (tmp_path / "c.toml").write_text(file)
    assert serve(f"{line} --config c.toml", ELASTIC_ENGINE_FLAGS=variable).load().settings.max_ranks == 6


def test_daemon_settings_among_engine_flags_apply(serve):
    settings = serve("", ELASTIC_ENGINE_FLAGS="-dp 2 --port 9000 --log-level DEBUG").load().settings
    assert (settings.data_parallel_size, settings.port, settings.log_level) == (2, 9000, "debug")


@pytest.mark.parametrize(("visible", "ids", "expected"), [("", "2,3", "2,3"), ("4,GPU-a,6", "2, 1", "6,GPU-a")])
def test_device_ids_select_among_the_visible_gpus(serve, visible, ids, expected):
    sources = serve("", CUDA_VISIBLE_DEVICES=visible, ELASTIC_ENGINE_FLAGS=f"--device-ids '{ids}'")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == sources.environ["CUDA_VISIBLE_DEVICES"] == expected


@pytest.mark.parametrize("ids", ["0,0", "2", ""])
def test_invalid_device_ids_are_refused(clean_environment, ids):
    clean_environment.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    assert run("config", "--device-ids", ids) == 2
