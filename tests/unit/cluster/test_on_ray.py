"""The parts of agents on Ray that need no Ray: certificates and the agent monitor.

tests/chaos/multinode/test_ray.py covers the rest.
"""

import fcntl
import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from importlib.metadata import PackageNotFoundError
from pathlib import Path

import pytest

from elastic_daemon.cluster.certificates import CertificateAuthority, create_key_and_csr
from elastic_daemon.cluster.ray import sidecar
from elastic_daemon.cluster.ray.agent_dir import AgentDir, ProcessId, has_agent
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.tls import load_client_context, load_server_context
from tests.e2e.service_manager import wait_until
from tests.support.certificates import make_hosts_key, write_ca_signed

pytestmark = pytest.mark.long

HEAD = "10.0.0.1:7700"

SLEEP = (sys.executable, "-c", "import time; time.sleep(60)")


@pytest.fixture
def key(tmp_path: Path) -> Path:
    return make_hosts_key(tmp_path / "hosts.pem")


def handshake(head: Path, agent: Path) -> None:
    """Run a TLS handshake. Raises SSLError if either side rejects the other."""
    ours, theirs = socket.socketpair()
    refused: list[Exception] = []

    def answer() -> None:
        try:
            with load_server_context(head).wrap_socket(ours, server_side=True) as connection:
                connection.sendall(b"!")
        except ssl.SSLError as error:
            refused.append(error)

    answering = threading.Thread(target=answer)
    answering.start()
    try:
        with load_client_context(agent).wrap_socket(theirs) as connection:
            assert connection.recv(1) == b"!" or refused
    finally:
        answering.join()
    if refused:
        raise refused[0]


def test_head_node_accepts_a_key_that_it_signed(key: Path, tmp_path: Path) -> None:
    request = create_key_and_csr(own := tmp_path / "own.pem")
    answer = CertificateAuthority(key).sign(request)
    assert b"PRIVATE" not in request + answer, "Ray may store and log both"
    assert own.stat().st_mode & 0o077 == 0
    own.write_bytes(own.read_bytes() + answer)
    handshake(key, own)
    with pytest.raises(ssl.SSLError):
        handshake(make_hosts_key(tmp_path / "foreign.pem"), own)


def test_key_that_cannot_sign_is_refused_with_a_fix(tmp_path: Path) -> None:
    host = write_ca_signed(tmp_path)
    (path := tmp_path / "hosts.pem").write_bytes(host.key.read_bytes() + host.cert.read_bytes())
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="openssl req"):
        CertificateAuthority(path)


def test_missing_ray_names_the_package_to_install(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> None:
        raise PackageNotFoundError(name)

    monkeypatch.setattr(sidecar, "distribution", missing)
    settings = Settings(hosts_listen=HEAD, local_ranks=2, hosts_key=key, agents="ray")
    with pytest.raises(ConfigError, match=r"pip install .ray"):
        sidecar.reserve_head_gpus(settings)


@pytest.fixture
def process() -> Iterator[Callable[[], subprocess.Popen[bytes]]]:
    started = []

    def start() -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen(SLEEP))
        return started[-1]

    yield start
    for child in started:
        child.kill()
        child.wait()


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """`cat` in place of an agent, with a monitor but without an actor."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert not has_agent(HEAD)
    agent_dir = AgentDir.for_head(HEAD)
    agent_dir.set_actor(ProcessId(os.getpid(), 0))
    command = (sys.executable, "-m", "elastic_daemon.cluster.ray.agent_monitor", str(agent_dir.path), "cat")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as started:
        assert started.wait(20) == 0
        yield started


def test_agent_without_an_actor_is_found_until_it_exits(agent: subprocess.Popen[bytes]) -> None:
    assert has_agent(HEAD)
    assert agent.communicate(b"here", timeout=20)[0] == b"here"
    wait_until(lambda: not has_agent(HEAD), 20, "the monitor's exit")


def test_agent_gets_one_stop_signal(tmp_path: Path) -> None:
    script = "import signal as s, sys; s.pthread_sigmask(s.SIG_BLOCK, [15]); print(flush=True)\n"
    script += "while sys.stdin.readline(): print(s.sigtimedwait([15], 0) is not None, flush=True)"
    agent_dir = AgentDir(tmp_path)
    with subprocess.Popen((sys.executable, "-c", script), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        agent.stdout.readline()
        agent_dir.set_agent(agent.pid)
        for signaled in (b"True\n", b"False\n"):
            agent_dir.stop_agent()
            os.write(agent.stdin.fileno(), b"\n")
            assert agent.stdout.readline() == signaled


@pytest.mark.parametrize(("device", "units"), [("cpu", 1), ("cuda", 2)])
def test_head_without_ranks_configures_the_pool(key: Path, device: str, units: int) -> None:
    settings = Settings(
        hosts_listen=HEAD,
        hosts_key=key,
        device=device,
        data_parallel_size=8,
        local_ranks=0,
        ranks_per_host=4,
        agents="ray",
        accelerator_type="H100",
        engine_flags=("--tensor-parallel-size", "2"),
    )
    config = sidecar.AgentPoolConfig.model_validate_json(
        sidecar.AgentPoolConfig.from_settings(settings).model_dump_json()
    )
    assert (config.local_ranks, config.max_ranks, config.units_per_rank) == (0, 8, units)
    assert config.accelerator_type == "H100"


def test_tmp_cleanup_does_not_stop_the_agent(agent: subprocess.Popen[bytes]) -> None:
    agent_dir = AgentDir.for_head(HEAD)
    fd = os.open(agent_dir.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):  # systemd-tmpfiles skips locked directories
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(fd)
    shutil.rmtree(agent_dir.path)
    assert agent_dir.is_locked
    assert agent.communicate(b"here", timeout=20)[0] == b"here"
    wait_until(lambda: not agent_dir.is_locked, 20, "the monitor's exit")


def test_only_one_monitor_runs_and_it_records_the_exit_status(
    process: Callable[[], subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    holder = ProcessId.from_pid(process().pid)
    agent_dir = AgentDir(tmp_path)
    agent_dir.set_actor(holder)
    command = (
        sys.executable,
        "-m",
        "elastic_daemon.cluster.ray.agent_monitor",
        str(tmp_path),
        "sh",
        "-c",
        "sleep 1; exit 2",
    )
    assert subprocess.run(command, check=False, timeout=20).returncode == 0, "the monitor detaches"
    assert agent_dir.is_locked
    assert subprocess.run(command, check=False, timeout=20).returncode == 1
    deadline = time.monotonic() + 20
    while agent_dir.is_locked and time.monotonic() < deadline:
        time.sleep(0.05)
    assert agent_dir.exit_status == 2


def test_directory_accessible_to_others_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    path = AgentDir.for_head("10.0.0.1:7700").path
    assert path.stat().st_mode & 0o777 == 0o700
    path.chmod(0o755)
    with pytest.raises(PermissionError, match=path.name):
        AgentDir.for_head("10.0.0.1:7700")
