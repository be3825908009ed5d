"""Agents on nodes of Ray, as far as that takes no Ray: their keys, and who looks after them.

tests/chaos/multinode/test_ray.py has the rest.
"""

from __future__ import annotations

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

from elastic_daemon.cli.commands import serve
from elastic_daemon.errors import ConfigError
from elastic_daemon.master import process as attendant
from elastic_daemon.multinode.tls import load_client_context, load_server_context
from elastic_daemon.on_ray import agent_monitor
from elastic_daemon.on_ray.agent_dir import AgentDir, ProcessId, has_agent
from elastic_daemon.on_ray.certificates import CertificateAuthority, create_key_and_csr
from elastic_daemon.settings.sources import SettingsSources
from tests.e2e.service_manager import wait_until
from tests.support.certificates import make_hosts_key, write_ca_signed

pytestmark = pytest.mark.long

FIRST = "10.0.0.1:7700"

SLEEP = (sys.executable, "-c", "import time; time.sleep(60)")


@pytest.fixture
def key(tmp_path: Path) -> Path:
    return make_hosts_key(tmp_path / "hosts.pem")


def shake_hands(first: Path, agent: Path) -> None:
    """Raises SSLError where one does not know the other."""
    ours, theirs = socket.socketpair()
    refused: list[Exception] = []

    def answer() -> None:
        try:
            with load_server_context(first).wrap_socket(ours, server_side=True) as connection:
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


def test_a_key_that_never_left_its_node_counts_at_the_first_host(key: Path, tmp_path: Path) -> None:
    request = create_key_and_csr(own := tmp_path / "own.pem")
    answer = CertificateAuthority(key).sign(request)
    assert b"PRIVATE" not in request + answer, "Ray may store and log both"
    assert own.stat().st_mode & 0o077 == 0
    own.write_bytes(own.read_bytes() + answer)
    shake_hands(key, own)
    with pytest.raises(ssl.SSLError):
        shake_hands(make_hosts_key(tmp_path / "foreign.pem"), own)


def test_a_key_that_may_sign_nothing_is_refused_with_the_way_out(tmp_path: Path) -> None:
    host = write_ca_signed(tmp_path)
    (path := tmp_path / "hosts.pem").write_bytes(host.key.read_bytes() + host.cert.read_bytes())
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="openssl req"):
        CertificateAuthority(path)


def test_without_ray_the_daemon_says_how_to_get_it(
    key: Path, socket_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def missing(name: str) -> None:
        raise PackageNotFoundError(name)

    monkeypatch.setattr(serve, "distribution", missing)
    flags = {"hosts_listen": "127.0.0.1:0", "local_ranks": 2, "hosts_key": str(key), "agents": "ray", "port": 0}
    with socket.create_server(("127.0.0.1", 0)) as free:
        flags["hosts_listen"] = f"127.0.0.1:{free.getsockname()[1]}"
    settings = SettingsSources({**flags, "runtime_dir": str(socket_dir / "run")}, environ={}).load().settings
    with pytest.raises(ConfigError, match=r"elastic-ep-daemon\[ray\]"):
        serve.run_master(settings, {})


# The warden.


@pytest.fixture
def process() -> Iterator[Callable[[], subprocess.Popen[bytes]]]:
    started = []

    def start() -> subprocess.Popen[bytes]:
        started.append(subprocess.Popen(SLEEP))
        return started[-1]

    yield start
    for each in started:
        each.kill()
        each.wait()


@pytest.fixture
def agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """It says again what it is told. Its warden runs, and no actor."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert not has_agent(FIRST)
    lodging = AgentDir.for_head(FIRST)
    lodging.set_actor(ProcessId(os.getpid(), 0))
    command = (sys.executable, "-m", "elastic_daemon.on_ray.agent_monitor", str(lodging.path), "cat")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as started:
        assert started.wait(20) == 0
        yield started


def test_an_agent_without_an_actor_is_found_until_it_ends(agent: subprocess.Popen[bytes]) -> None:
    assert has_agent(FIRST)
    assert agent.communicate(b"here", timeout=20)[0] == b"here"
    wait_until(lambda: not has_agent(FIRST), 20, "the end of the warden")


def test_who_tidies_up_the_temporary_directory_ends_no_agent(agent: subprocess.Popen[bytes]) -> None:
    lodging = AgentDir.for_head(FIRST)
    folder = os.open(lodging.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):  # by this systemd-tmpfiles knows what is in use
        fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(folder)
    shutil.rmtree(lodging.path)
    assert lodging.is_locked
    assert agent.communicate(b"here", timeout=20)[0] == b"here"
    wait_until(lambda: not lodging.is_locked, 20, "the end of the warden")


def test_there_is_one_warden_at_a_time_and_it_leaves_the_status(
    process: Callable[[], subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    holder = ProcessId.from_pid(process().pid)
    lodging = AgentDir(tmp_path)
    lodging.set_actor(holder)
    command = (
        sys.executable,
        "-m",
        "elastic_daemon.on_ray.agent_monitor",
        str(tmp_path),
        "sh",
        "-c",
        "sleep 1; exit 2",
    )
    assert subprocess.run(command, check=False, timeout=20).returncode == 0, "it goes on by itself"
    assert lodging.is_locked
    assert subprocess.run(command, check=False, timeout=20).returncode == 1
    deadline = time.monotonic() + 20
    while lodging.is_locked and time.monotonic() < deadline:
        time.sleep(0.05)
    assert lodging.exit_status == 2


def test_the_agent_gets_nothing_of_rays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_TOKEN", "secret")
    monkeypatch.setenv("OMP_NUM_THREADS", "8")
    assert agent_monitor.run_agent(("sh", "-c", f"env > {tmp_path}/env")) == 0
    names = {line.partition("=")[0] for line in (tmp_path / "env").read_text().splitlines()}
    assert "PATH" in names and not names & {"RAY_AUTH_TOKEN", "OMP_NUM_THREADS"}


def test_a_folder_that_others_can_enter_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    path = AgentDir.for_head("10.0.0.1:7700").path
    assert path.stat().st_mode & 0o777 == 0o700
    path.chmod(0o755)
    with pytest.raises(PermissionError, match="remove it"):
        AgentDir.for_head("10.0.0.1:7700")


def test_who_attends_is_started_again_until_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attendant, "SIDECAR_RESTART_INTERVAL_S", 0.0)
    attending = attendant.Sidecar("keyword", ())  # it ends at once
    attending.poll()
    first = attending.pid
    deadline = time.monotonic() + 20
    while attending.pid in (0, first) and time.monotonic() < deadline:
        attending.poll()
    assert attending.pid not in (0, first)
    attending.stop()
    assert attending.pid == 0
