"""Handles on the zygote, and on the processes that it forks."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import re
import secrets
import signal
import site
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

import structlog

from elastic_daemon.errors import ConfigError, ControlClosed, StartError
from elastic_daemon.process.exit_status import read_exit_reason
from elastic_daemon.process.runtime_files import FALLBACK_HOME
from elastic_daemon.settings.environment import FALSE_VALUES
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
from elastic_daemon.wire.zygote_messages import (
    ChildList,
    DownloadProgress,
    Forked,
    ForkRequest,
    FromZygote,
    ListChildren,
    Reap,
    Reaped,
    ToZygote,
    ZygoteError,
)
from watchdog.nccl import read_nccl_conf
from watchdog.system import linux
from watchdog.system.linux import wait_readable
from watchdog.system.runtime_dir import can_create_dir

log = structlog.get_logger(__name__)

ReplyT = TypeVar("ReplyT")
FROM_ZYGOTE = Decoder[FromZygote](FromZygote)

CHILD_ENV_DEFAULTS = {
    "OMP_NUM_THREADS": "1",
    # vLLM searches for drafts in one thread. The others of numba would spin meanwhile, in each rank.
    "NUMBA_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    # Memory of NCCL that peers map one by one makes it slow to connect: 0.87 s for three GPUs, 0.2 s without.
    "NCCL_CUMEM_ENABLE": "0",
    # Peers would have to map the buffers of each graph, and to let go of them after a death.
    "NCCL_GRAPH_REGISTER": "0",
    # NCCL takes multicast on every host with NVSwitches. No abort ends its wait for peers in the driver.
    "NCCL_NVLS_ENABLE": "0",
    # Only experts move between pairs of ranks. NCCL's 32 would take 2.6 GiB of each of 8 GPUs, anew in each recovery.
    "NCCL_MAX_P2P_NCHANNELS": "8",
    # torch would note the stack of Python at each collective, for a dump that ranks never write.
    "TORCH_FR_BUFFER_SIZE": "0",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    "PYTHONWARNINGS": "ignore::FutureWarning",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",  # they would break the lines of the log
    "VLLM_ALLOW_INSECURE_SERIALIZATION": "0",
    # With DETAIL torch ends a process whose collective fails, whatever else it is told. It reads this at its import.
    "TORCH_DISTRIBUTED_DEBUG": "OFF",
}
"""Defaults for the children; what the environment already says wins, but for what is in `FORCED_ENV_VARS`. An empty
value, which a template leaves of a missing one, says nothing: NCCL would take its own default for it."""

LOOPBACK_ENV_VARS = ("VLLM_HOST_IP", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")

FORCED_ENV_VARS = (*LOOPBACK_ENV_VARS, "VLLM_ALLOW_INSECURE_SERIALIZATION", "TORCH_DISTRIBUTED_DEBUG")
"""Whatever the environment says: children talk over loopback, unpickle nothing that comes over a socket, and outlive
their peers."""

NCCL_CONF_ENV_VARS = ("NCCL_CUMEM_ENABLE", "NCCL_MAX_P2P_NCHANNELS", "NCCL_IB_DISABLE", "NCCL_MNNVL_ENABLE")
"""What operators are told to set, which they may do in NCCL's files. Defaults without which a recovery may hang win
over these files, which often come with a machine's image."""

_PR_SET_CHILD_SUBREAPER = 36


def become_subreaper() -> None:
    """Become the parent of whatever our children leave behind, so that it can be reaped."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1)


def reap_orphans(known_pids: set[int]) -> None:
    """Children that ended and that nobody waits for: what other processes of the daemon have left behind."""
    while True:
        try:
            found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return
        if found is None or found.si_pid in known_pids:
            return
        os.waitpid(found.si_pid, 0)


class ChildProcess:
    """A forked process, known by its pidfd: never confused with another process that got the same pid."""

    def __init__(self, pid: int, on_exit: Callable[[ChildProcess], None], worker_pids: tuple[int, ...] = ()) -> None:
        """`followers`: processes that belong to it, and end with it."""
        self.pid = pid
        self.worker_pids = worker_pids
        self._pidfd = linux.pidfd_open(pid)
        self._loop = asyncio.get_running_loop()
        self._on_exit = on_exit
        self.exited = asyncio.Event()
        self._loop.add_reader(self._pidfd, self._on_pidfd_ready)

    def _on_pidfd_ready(self) -> None:
        self._loop.remove_reader(self._pidfd)
        self.exited.set()
        self._on_exit(self)

    def signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._pidfd, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)

    def close(self) -> None:
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)


K8S_SERVICE_LINK = re.compile(r"(?:tcp|udp|sctp)://")
"""What Kubernetes puts into `VLLM_PORT` for a service of the name `vllm`. vLLM takes it for its own and refuses it."""


def child_environment(interface: str | None = None) -> dict[str, str]:
    """The environment of the zygote, and so of all that it forks. `interface`: where ranks meet, if not on loopback."""
    ours = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("VLLM_") and K8S_SERVICE_LINK.match(value))
        and (value or name not in CHILD_ENV_DEFAULTS)
    }
    # All groups would meet at this address, also those that ranks make alone as they start, on whichever host.
    ours.pop("NCCL_COMM_ID", None)
    if ours.get("VLLM_NO_USAGE_STATS", "").strip().lower() not in FALSE_VALUES:
        ours["VLLM_NO_USAGE_STATS"] = "1"  # with `true` vLLM would send them
    # Programs of our environment first, as if it were activated: kernels that are compiled at a start need `ninja`.
    path = os.pathsep.join((sysconfig.get_path("scripts"), ours.get("PATH") or os.defpath))
    forced = {name: CHILD_ENV_DEFAULTS[name] for name in FORCED_ENV_VARS}
    if interface is not None:
        # NCCL takes a name for the beginning of names, unless it has this mark: eth1 would also be eth10.
        forced |= {"GLOO_SOCKET_IFNAME": interface, "NCCL_SOCKET_IFNAME": f"={interface}"}
    return {**CHILD_ENV_DEFAULTS, **read_nccl_conf(NCCL_CONF_ENV_VARS), **ours, "PATH": path, **forced}


def fallback_home_env(fallback: Path) -> dict[str, str]:
    """Variables for a user who cannot write to his home, as `/` in a container: each compiler of kernels makes a folder
    there. Packages and models stay where they are: `instead` is often memory, and has no room for a download."""
    cache = Path.home() / ".cache"
    if can_create_dir(cache.parent) and can_create_dir(cache):
        return {}
    hub = Path(
        os.path.expanduser(os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME') or cache}/huggingface")
    )
    defaults = {}
    if can_create_dir(cache):  # a volume
        defaults["XDG_CACHE_HOME"] = str(cache)
    if not can_create_dir(hub / "modules"):  # the code of a model is copied there, also from a directory
        defaults["HF_MODULES_CACHE"] = str(fallback / "modules")
    unset = {name: value for name, value in defaults.items() if not os.environ.get(name)}
    return {"HOME": str(fallback), "HF_HOME": str(hub), "PYTHONUSERBASE": site.getuserbase(), **unset}


def warn_if_no_home() -> None:
    """A user without any home has the spare one from the start, and so no other place for the hub's cache."""
    placed = os.environ.keys() & {"HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME"}
    if Path.home().name == FALLBACK_HOME and not placed:
        log.warning(
            "no_home",
            reason="a model of the hub would go to the runtime directory, which is often memory, at each start anew",
            hint="set HOME or HF_HOME to a folder on a disk",
        )


class ZygoteHandle(NamedTuple):
    """What a supervisor needs of the zygote."""

    pid: int
    pidfd: int
    socket: socket.socket


class ZygoteProcess:
    """The zygote, as its parent has it. The supervisors, one after the other, talk to it."""

    def __init__(
        self, listeners: Sequence[socket.socket] = (), interface: str | None = None, scratch: Path | None = None
    ) -> None:
        """`listeners`: for the front end. `interface`: where ranks meet, if not on loopback. `scratch`: of the runtime
        directory."""
        self.socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "elastic_daemon.zygote", str(theirs.fileno()), str(os.getpid())],
                pass_fds=(theirs.fileno(), *(listener.fileno() for listener in listeners)),
                env=child_environment(interface)
                | ({} if scratch is None else fallback_home_env(scratch / FALLBACK_HOME)),
                start_new_session=True,
            )
        self.pid = self._process.pid
        self.pidfd = linux.pidfd_open(self.pid)

    @property
    def handle(self) -> ZygoteHandle:
        return ZygoteHandle(self.pid, self.pidfd, self.socket)

    def kill(self) -> None:
        """All its children end with it."""
        self._process.kill()
        self._process.wait()
        self.socket.close()
        os.close(self.pidfd)


class ZygoteClient:
    """Asks the zygote for forks, one request at a time."""

    def __init__(
        self, process: ZygoteHandle, on_download: Callable[[DownloadProgress], None] = lambda _news: None
    ) -> None:
        self._process = process
        self._on_download = on_download
        self._lock = asyncio.Lock()
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    @property
    def pid(self) -> int:
        return self._process.pid

    async def connect(self, on_exit: Callable[[], None]) -> None:
        """`on_exit` is called when the process ends: without it nothing can be started or reaped any more."""
        asyncio.get_running_loop().add_reader(self._process.pidfd, self._on_pidfd_ready, on_exit)
        self._reader, self._writer = await asyncio.open_connection(sock=self._process.socket, limit=MAX_LINE_BYTES)

    async def list_children(self, timeout_s: float) -> ChildList:
        """The first question of a supervisor that is not the first: who lives?

        The one before it may have died in the middle of a question, or before it had read the answer. Raises
        ControlClosed, also when the zygote hangs.
        """
        token = secrets.token_hex(8)
        self._writer.write(b"\n" + encode(ListChildren(token)))
        try:
            return await asyncio.wait_for(self._receive_child_list(token), timeout_s)
        except TimeoutError:
            hangs = f"the zygote (pid {self.pid}) has not answered for {timeout_s:g} s"
            raise ControlClosed(f"{hangs}: no supervisor can take over without it") from None

    async def _receive_child_list(self, token: str) -> ChildList:
        while line := await self._reader.readline():
            with contextlib.suppress(InvalidMessage):
                answer = FROM_ZYGOTE.decode(line)
                if isinstance(answer, ChildList) and answer.token == token:
                    return answer
        raise ControlClosed("the zygote has ended")

    async def call(self, request: ToZygote, reply_type: type[ReplyT]) -> ReplyT:
        """One question and its answer.

        Raises:
            ConfigError, StartError: what the zygote says is wrong.
            ControlClosed: the zygote has ended.
        """
        async with self._lock:
            if self._writer.is_closing():
                raise ControlClosed("the zygote has ended")
            try:
                self._writer.write(encode(request))
                await self._writer.drain()
                while isinstance(answer := await self._receive(), DownloadProgress):
                    self._on_download(answer)
            except OSError as error:
                raise ControlClosed(f"the zygote has ended: {error}") from error
        if isinstance(answer, ZygoteError):
            raise (ConfigError if answer.exit_code == ConfigError.exit_code else StartError)(answer.error)
        assert isinstance(answer, reply_type), f"{answer} to {request}"
        return answer

    async def _receive(self) -> FromZygote | None:
        if not (line := await self._reader.readline()):
            raise ControlClosed(f"the zygote has {read_exit_reason(self.pid) or 'ended'}")
        return FROM_ZYGOTE.decode(line)

    async def fork(self, request: ForkRequest, on_exit: Callable[[ChildProcess], None]) -> ChildProcess:
        forked = await self.call(request, Forked)
        return ChildProcess(forked.pid, on_exit, forked.worker_pids)

    async def reap(self, child: ChildProcess) -> str:
        """How an exited child ended. Frees its pid."""
        reaped = await self.call(Reap(child.pid), Reaped)
        child.close()
        return reaped.status

    def _on_pidfd_ready(self, on_exit: Callable[[], None]) -> None:
        asyncio.get_running_loop().remove_reader(self._process.pidfd)
        on_exit()

    def stop(self) -> None:
        """End the zygote; all its children end with it."""
        asyncio.get_running_loop().remove_reader(self._process.pidfd)
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._process.pidfd, signal.SIGKILL)
        wait_readable(self._process.pidfd)
        self._writer.transport.abort()
