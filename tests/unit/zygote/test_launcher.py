"""Starting children: their environment, and how their end is noticed. The zygote itself is covered end to end."""

from __future__ import annotations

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
from elastic_daemon.process import launcher
from elastic_daemon.process.launcher import (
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
    """The folder for those of user and host, in an environment that says nothing."""
    for name in (*CHILD_ENV_DEFAULTS, *launcher.NCCL_CONF_ENV_VARS, "NCCL_CONF_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", lambda _: SimpleNamespace(pw_dir=str(tmp_path)))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr("watchdog.nccl.SYSTEM_CONF_FILE", str(tmp_path / "host"))
    return tmp_path


@pytest.mark.usefixtures("nccl_files")
def test_defaults_reach_children_also_in_place_of_empty_values(monkeypatch: pytest.MonkeyPatch) -> None:
    assert child_environment().items() >= CHILD_ENV_DEFAULTS.items()
    for name in (*CHILD_ENV_DEFAULTS, "CUDA_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "")
    assert child_environment().items() >= (CHILD_ENV_DEFAULTS | {"CUDA_VISIBLE_DEVICES": ""}).items()


def test_files_of_nccl_come_between_environment_and_defaults(nccl_files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_no_file_of_nccl_changes_what_a_recovery_needs(nccl_files: Path) -> None:
    (nccl_files / "host").write_text("NCCL_NVLS_ENABLE=1\nNCCL_GRAPH_REGISTER=1\nNCCL_SOCKET_IFNAME=eth0\n")
    assert child_environment().items() >= CHILD_ENV_DEFAULTS.items()


@pytest.mark.parametrize(("given", "passed"), [("true", "1"), ("Yes", "1"), (" 1", "1"), ("0", "0")])
def test_who_forbids_statistics_of_usage_does_not_switch_them_on(
    given: str, passed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VLLM_NO_USAGE_STATS", given)
    assert child_environment()["VLLM_NO_USAGE_STATS"] == passed


def test_torch_is_not_asked_for_details_with_which_it_ends_survivors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_DISTRIBUTED_DEBUG", "DETAIL")
    assert child_environment()["TORCH_DISTRIBUTED_DEBUG"] == "OFF"


def test_groups_do_not_all_meet_at_one_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NCCL_COMM_ID", "127.0.0.1:12345")
    assert "NCCL_COMM_ID" not in child_environment()


def test_the_environment_wins_over_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SOMETHING_ELSE", "kept")
    environment = child_environment()
    assert (environment["OMP_NUM_THREADS"], environment["SOMETHING_ELSE"]) == ("3", "kept")


@pytest.mark.parametrize("path", ["/usr/bin:/bin", "", None])
def test_programs_of_the_environment_are_found_although_nobody_has_activated_it(
    path: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under systemd, say. vLLM has kernels compiled by `ninja`, which is installed with it."""
    monkeypatch.delenv("PATH")
    if path is not None:
        monkeypatch.setenv("PATH", path)
    environment = child_environment()
    ninja = shutil.which("ninja", path=environment["PATH"])
    assert ninja is not None and Path(ninja).parent == Path(sys.executable).parent
    assert subprocess.run(["sh", "-c", "ls /"], env=environment, capture_output=True, check=False).returncode == 0


def test_what_kubernetes_says_of_a_service_called_vllm_is_no_setting_of_vllm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_PORT", "tcp://10.96.0.7:8000")
    monkeypatch.setenv("VLLM_PORT_8000_TCP", "tcp://10.96.0.7:8000")
    monkeypatch.setenv("VLLM_RPC_TIMEOUT", "7000")
    environment = child_environment()
    assert not {"VLLM_PORT", "VLLM_PORT_8000_TCP"} & environment.keys()
    assert environment["VLLM_RPC_TIMEOUT"] == "7000"


@pytest.mark.parametrize("name", LOOPBACK_ENV_VARS)
def test_ranks_talk_over_loopback_whatever_the_environment_says(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "eth0")
    assert child_environment()[name] in ("lo", "127.0.0.1")


def test_nccl_takes_the_interface_of_hosts_and_none_whose_name_begins_alike():
    environment = child_environment("eth1")
    assert (environment["GLOO_SOCKET_IFNAME"], environment["NCCL_SOCKET_IFNAME"]) == ("eth1", "=eth1")


def test_children_unpickle_nothing_whatever_the_environment_says(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_ALLOW_INSECURE_SERIALIZATION", "1")
    assert child_environment()["VLLM_ALLOW_INSECURE_SERIALIZATION"] == "0"


def test_loopback_covers_all_that_choose_an_interface() -> None:
    assert set(LOOPBACK_ENV_VARS) >= {"VLLM_HOST_IP", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}


def sleeping() -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])


async def test_the_death_of_a_child_is_noticed_before_it_is_reaped() -> None:
    process = sleeping()
    exits: list[ChildProcess] = []
    child = ChildProcess(process.pid, exits.append)
    assert not child.exited.is_set()
    child.kill()
    await asyncio.wait_for(child.exited.wait(), 10)
    assert exits == [child]
    assert proc.state(process.pid) == "Z", "not reaped yet: nobody else can get its pid"
    child.kill()  # no harm
    child.close()
    process.wait()


async def test_signals_never_reach_another_process_with_the_same_pid() -> None:
    process = sleeping()
    child = ChildProcess(process.pid, lambda _: None)
    child.kill()
    await asyncio.wait_for(child.exited.wait(), 10)
    process.wait()  # reaped: the pid is free
    child.signal(signal.SIGTERM)
    child.close()


class Script(ZygoteClient):
    """A zygote whose process is replaced by canned answers."""

    def __init__(self, connection: socket.socket) -> None:
        self._sleeper = sleeping()
        pidfd = linux.pidfd_open(self._sleeper.pid)
        super().__init__(SimpleNamespace(socket=connection, pid=self._sleeper.pid, pidfd=pidfd))  # type: ignore[arg-type]

    def end(self) -> None:
        self._writer.close()
        self.stop()
        self._sleeper.wait()
        os.close(self._process.pidfd)


async def scripted(*answers: FromZygote | None) -> tuple[Script, asyncio.Task[list[ToZygote | None]]]:
    ours, theirs = socket.socketpair()
    zygote = Script(ours)
    await zygote.connect(lambda: None)
    reader, writer = await asyncio.open_connection(sock=theirs, limit=MAX_LINE_BYTES)

    async def play() -> list[ToZygote | None]:
        asked, decoder = [], Decoder[ToZygote](ToZygote)
        for answer in answers:
            asked.append(decoder.decode(await reader.readline()))
            if answer is not None:
                writer.write(encode(answer))
        writer.close()
        return asked

    return zygote, asyncio.create_task(play())


async def test_questions_and_answers_keep_their_order() -> None:
    zygote, play = await scripted(Reaped("one"), Reaped("two"), Reaped("three"))
    answers = await asyncio.gather(*(zygote.call(Reap(pid), Reaped) for pid in (1, 2, 3)))
    assert [answer.status for answer in answers] == ["one", "two", "three"]
    assert await play == [Reap(1), Reap(2), Reap(3)]
    zygote.end()


@pytest.mark.parametrize("error", [ConfigError, StartError])
async def test_errors_keep_their_kind(error: type[ConfigError | StartError]) -> None:
    zygote, play = await scripted(ZygoteError("--port: no", error.exit_code))
    with pytest.raises(error, match="--port: no"):
        await zygote.call(CheckAccess("/"), AccessResult)
    await play
    zygote.end()


async def test_the_next_supervisor_passes_over_what_its_predecessor_has_left() -> None:
    """Half a question that it asked, half an answer that it read, and answers that it never did."""
    ours, theirs = socket.socketpair()
    asked, decoder = theirs.makefile("rb"), Decoder[ToZygote](ToZygote)
    ours.sendall(b'["ForkRa')
    theirs.sendall(b'ed":false}]\n' + encode(Forked(5)) + encode(ChildList("of another", None, ())))
    zygote = Script(ours)
    await zygote.connect(lambda: None)
    taking = asyncio.create_task(zygote.list_children(60))
    assert await asyncio.to_thread(asked.readline) == b'["ForkRa\n'
    question = decoder.decode(await asyncio.to_thread(asked.readline))
    assert isinstance(question, ListChildren)
    living = ChildList(question.token, ModelInfo("m", 16, 8), (ChildInfo(5, 0, 1),))
    theirs.sendall(encode(living))
    assert await taking == living
    asked.close()
    theirs.close()
    zygote.end()


async def test_a_zygote_that_hangs_is_not_waited_for_for_ever():
    ours, theirs = socket.socketpair()
    zygote = Script(ours)
    await zygote.connect(lambda: None)
    with theirs, pytest.raises(ControlClosed, match=r"has not answered for 0\.05 s"):
        await zygote.list_children(0.05)
    zygote.end()


async def test_a_zygote_that_is_gone() -> None:
    zygote, play = await scripted(None)
    with pytest.raises(ControlClosed, match="zygote has ended"):
        await zygote.call(CheckAccess("/"), AccessResult)
    await play
    with pytest.raises(ControlClosed):
        await zygote.call(CheckAccess("/"), AccessResult)
    zygote.end()
