"""The children's environment, exit detection, and the zygote client. End-to-end tests cover the zygote itself."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from elastic_daemon.errors import ConfigError, ControlClosed, StartError
from elastic_daemon.node import resources
from elastic_daemon.node.processes import launcher
from elastic_daemon.node.processes.launcher import (
    CHILD_ENV_DEFAULTS,
    LOOPBACK_ENV_VARS,
    ChildProcess,
    ZygoteClient,
    child_environment,
)
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, encode
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildInfo,
    ChildList,
    Forked,
    FromZygote,
    ListChildren,
    ModelInfo,
    Reap,
    Reaped,
    ToZygote,
    ZygoteError,
)
from tests.support import proc
from watchdog.system import linux


@pytest.fixture
def nccl_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The directory of the user's and the system's NCCL config files, with all related variables unset."""
    for name in (*CHILD_ENV_DEFAULTS, *launcher.NCCL_CONF_ENV_VARS, "NCCL_CONF_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", lambda _: SimpleNamespace(pw_dir=str(tmp_path)))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr("watchdog.nccl.SYSTEM_CONF_FILE", str(tmp_path / "host"))
    return tmp_path


@pytest.mark.usefixtures("nccl_files")
def test_defaults_replace_unset_and_empty_values(monkeypatch: pytest.MonkeyPatch) -> None:
    assert child_environment().items() >= CHILD_ENV_DEFAULTS.items()
    for name in (*CHILD_ENV_DEFAULTS, "CUDA_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "")
    assert child_environment().items() >= (CHILD_ENV_DEFAULTS | {"CUDA_VISIBLE_DEVICES": ""}).items()


def test_nccl_conf_overrides_defaults_but_not_environment(nccl_files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "NCCL_MAX_P2P_NCHANNELS"
    (nccl_files / "host").write_text(f"#{name}=9\n{name}=1\n{name}=9\nNCCL_CUMEM_ENABLE=1")
    assert child_environment()[name] == "1"
    (nccl_files / ".nccl.conf").write_text(f"{name}=2\n")
    assert child_environment()[name] == "2"
    (nccl_files / "home").mkdir()
    (nccl_files / "home" / ".nccl.conf").write_text(f"{name}=5\n")
    assert child_environment()[name] == "5"
    (nccl_files / "named").write_text(f"{name}=3\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(nccl_files / "named"))
    assert child_environment()[name] == "3"
    monkeypatch.setenv(name, "4")
    assert child_environment().items() >= {name: "4", "NCCL_CUMEM_ENABLE": "1"}.items()


def test_nccl_conf_cannot_override_recovery_settings(nccl_files: Path) -> None:
    (nccl_files / "host").write_text("NCCL_NVLS_ENABLE=1\nNCCL_GRAPH_REGISTER=1\nNCCL_SOCKET_IFNAME=eth0\n")
    assert child_environment().items() >= CHILD_ENV_DEFAULTS.items()


@pytest.mark.parametrize(("given", "passed"), [("true", "1"), ("Yes", "1"), (" 1", "1"), ("0", "0")])
def test_usage_stats_opt_out_is_normalized(given: str, passed: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_NO_USAGE_STATS", given)
    assert child_environment()["VLLM_NO_USAGE_STATS"] == passed


def test_torch_distributed_debug_is_forced_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_DISTRIBUTED_DEBUG", "DETAIL")
    assert child_environment()["TORCH_DISTRIBUTED_DEBUG"] == "OFF"


def test_nccl_comm_id_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NCCL_COMM_ID", "127.0.0.1:12345")
    assert "NCCL_COMM_ID" not in child_environment()


def test_environment_overrides_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SOMETHING_ELSE", "kept")
    environment = child_environment()
    assert (environment["OMP_NUM_THREADS"], environment["SOMETHING_ELSE"]) == ("3", "kept")


@pytest.mark.parametrize("path", ["/usr/bin:/bin", "", None])
def test_virtualenv_is_on_path_without_activation(path: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM compiles kernels with the `ninja` in its virtual environment, which systemd does not activate."""
    monkeypatch.delenv("PATH")
    if path is not None:
        monkeypatch.setenv("PATH", path)
    environment = child_environment()
    ninja = shutil.which("ninja", path=environment["PATH"])
    assert ninja is not None and Path(ninja).parent == Path(sys.executable).parent
    assert subprocess.run(["sh", "-c", "ls /"], env=environment, capture_output=True, check=False).returncode == 0


def test_kubernetes_service_links_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_PORT", "tcp://10.96.0.7:8000")
    monkeypatch.setenv("VLLM_PORT_8000_TCP", "tcp://10.96.0.7:8000")
    monkeypatch.setenv("VLLM_RPC_TIMEOUT", "7000")
    environment = child_environment()
    assert not {"VLLM_PORT", "VLLM_PORT_8000_TCP"} & environment.keys()
    assert environment["VLLM_RPC_TIMEOUT"] == "7000"


@pytest.mark.parametrize("name", LOOPBACK_ENV_VARS)
def test_loopback_is_forced(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "eth0")
    assert child_environment()[name] in ("lo", "127.0.0.1")


def test_insecure_serialization_is_forced_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_ALLOW_INSECURE_SERIALIZATION", "1")
    assert child_environment()["VLLM_ALLOW_INSECURE_SERIALIZATION"] == "0"


def test_loopback_vars_cover_all_interface_settings() -> None:
    assert set(LOOPBACK_ENV_VARS) >= {"VLLM_HOST_IP", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}


def sleeping() -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])


async def test_exit_is_detected_before_reaping() -> None:
    process = sleeping()
    exits: list[ChildProcess] = []
    child = ChildProcess(process.pid, exits.append)
    assert not child.exited.is_set()
    child.kill()
    await asyncio.wait_for(child.exited.wait(), 10)
    assert exits == [child]
    assert proc.state(process.pid) == "Z", "not reaped yet, so its pid cannot be reused"
    child.kill()  # harmless
    child.close()
    process.wait()


async def test_signal_after_reaping_reaches_no_process() -> None:
    process = sleeping()
    child = ChildProcess(process.pid, lambda _: None)
    child.kill()
    await asyncio.wait_for(child.exited.wait(), 10)
    process.wait()  # reaped: the pid is free
    child.signal(signal.SIGTERM)
    child.close()


class FakeZygoteClient(ZygoteClient):
    """A client whose zygote is a sleeping process; the test writes the replies."""

    def __init__(self, connection: socket.socket) -> None:
        self._sleeper = sleeping()
        pidfd = linux.pidfd_open(self._sleeper.pid)
        super().__init__(SimpleNamespace(socket=connection, pid=self._sleeper.pid, pidfd=pidfd))  # type: ignore[arg-type]

    def shut_down(self) -> None:
        self._writer.close()
        self.stop()
        self._sleeper.wait()
        os.close(self._process.pidfd)


async def scripted(*replies: FromZygote | None) -> tuple[FakeZygoteClient, asyncio.Task[list[ToZygote | None]]]:
    client_end, zygote_end = socket.socketpair()
    zygote = FakeZygoteClient(client_end)
    await zygote.connect(lambda: None)
    reader, writer = await asyncio.open_connection(sock=zygote_end, limit=MAX_LINE_BYTES)

    async def play() -> list[ToZygote | None]:
        received, decoder = [], Decoder[ToZygote](ToZygote)
        for reply in replies:
            received.append(decoder.decode(await reader.readline()))
            if reply is not None:
                writer.write(encode(reply))
        writer.close()
        return received

    return zygote, asyncio.create_task(play())


async def test_replies_match_request_order() -> None:
    zygote, play = await scripted(Reaped("one"), Reaped("two"), Reaped("three"))
    replies = await asyncio.gather(*(zygote.call(Reap(pid), Reaped) for pid in (1, 2, 3)))
    assert [reply.status for reply in replies] == ["one", "two", "three"]
    assert await play == [Reap(1), Reap(2), Reap(3)]
    zygote.shut_down()


@pytest.mark.parametrize("error", [ConfigError, StartError])
async def test_errors_keep_their_type(error: type[ConfigError | StartError]) -> None:
    zygote, play = await scripted(ZygoteError("--port: no", error.exit_code))
    with pytest.raises(error, match="--port: no"):
        await zygote.call(CheckAccess("/"), AccessResult)
    await play
    zygote.shut_down()


async def test_list_children_skips_previous_supervisor_traffic() -> None:
    """The previous supervisor left half a request, half a reply, and unread replies."""
    client_end, zygote_end = socket.socketpair()
    received, decoder = zygote_end.makefile("rb"), Decoder[ToZygote](ToZygote)
    client_end.sendall(b'["ForkRa')
    zygote_end.sendall(b'ed":false}]\n' + encode(Forked(5)) + encode(ChildList("of another", None, ())))
    zygote = FakeZygoteClient(client_end)
    await zygote.connect(lambda: None)
    listing = asyncio.create_task(zygote.list_children(60))
    assert await asyncio.to_thread(received.readline) == b'["ForkRa\n'
    request = decoder.decode(await asyncio.to_thread(received.readline))
    assert isinstance(request, ListChildren)
    children = ChildList(request.token, ModelInfo("m", 16, 8), (ChildInfo(5, 0, 1),))
    zygote_end.sendall(encode(children))
    assert await listing == children
    received.close()
    zygote_end.close()
    zygote.shut_down()


async def test_list_children_times_out():
    client_end, zygote_end = socket.socketpair()
    zygote = FakeZygoteClient(client_end)
    await zygote.connect(lambda: None)
    with zygote_end, pytest.raises(ControlClosed, match=rf"pid {zygote.pid}\b.* 0\.05 s"):
        await zygote.list_children(0.05)
    zygote.shut_down()


async def test_call_fails_after_zygote_exit() -> None:
    zygote, play = await scripted(None)
    with pytest.raises(ControlClosed, match="zygote"):
        await zygote.call(CheckAccess("/"), AccessResult)
    await play
    with pytest.raises(ControlClosed):
        await zygote.call(CheckAccess("/"), AccessResult)
    zygote.shut_down()


@pytest.mark.parametrize(
    ("limits_gib", "given", "jobs"),
    [([2048], "", "96"), ([2048, 64], "", "3"), ([2048, 256, 64], "", "3"), ([2048, 8], "", "1"), ([8], "12", "12")],
)
def test_kernel_builds_fit_the_memory_limit(monkeypatch, limits_gib, given, jobs):
    monkeypatch.setattr(resources, "memory_capacities", lambda: [resources.Capacity(0, n << 30) for n in limits_gib])
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(96))
    monkeypatch.setenv("MAX_JOBS", given)
    assert child_environment()["MAX_JOBS"] == jobs
