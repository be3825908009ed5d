"""Starts the zygote with the right environment, and provides handles to it and to the processes that it forks."""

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
from typing import NamedTuple

import structlog

from elastic_daemon.errors import ConfigError, ControlClosed, StartError
from elastic_daemon.node.processes.exit_status import read_exit_reason
from elastic_daemon.node.resources import max_compiler_jobs
from elastic_daemon.node.runtime.files import FALLBACK_HOME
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

FROM_ZYGOTE = Decoder[FromZygote](FromZygote)

CHILD_ENV_DEFAULTS = {
    "OMP_NUM_THREADS": "1",
    # vLLM searches for draft tokens in one thread. Numba's other threads would spin in every rank.
    "NUMBA_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_IFNAME": "lo",
    # cuMem buffers are mapped by each peer in turn, which slows connecting: 0.87 s for three GPUs, 0.2 s without.
    # Survivors would also map the memory of a node that may fail.
    "NCCL_CUMEM_ENABLE": "0",
    # Peers would have to map each graph's buffers, and unmap them after a rank dies.
    "NCCL_GRAPH_REGISTER": "0",
    # NCCL uses multicast on any node with NVSwitches, and an abort cannot interrupt its wait for peers in the driver.
    # NVIDIA's Resiliency Extension forbids it for in-process restarts too.
    "NCCL_NVLS_ENABLE": "0",
    # Only experts use P2P. The default of 32 would allocate 2.6 GiB on each of 8 GPUs, again in every recovery.
    # With 8, NCCL takes an estimated 96 MiB per NVLink peer.
    "NCCL_MAX_P2P_NCHANNELS": "8",
    # torch would record the Python stack of every collective, for a dump that ranks never write.
    "TORCH_FR_BUFFER_SIZE": "0",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    "PYTHONWARNINGS": "ignore::FutureWarning",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",  # they would corrupt log lines
    "VLLM_ALLOW_INSECURE_SERIALIZATION": "0",
    # With DETAIL, torch kills a process whose collective fails, regardless of other settings. It is read on import.
    "TORCH_DISTRIBUTED_DEBUG": "OFF",
}
"""The environment overrides these defaults, except for `FORCED_ENV_VARS`. An empty value, as a template produces for a
missing one, counts as unset: NCCL would otherwise use its own default."""

LOOPBACK_ENV_VARS = ("VLLM_HOST_IP", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")

FORCED_ENV_VARS = (*LOOPBACK_ENV_VARS, "VLLM_ALLOW_INSECURE_SERIALIZATION", "TORCH_DISTRIBUTED_DEBUG")
"""Children never unpickle data from a socket, and survive their peers. They use loopback, except for the collectives
between nodes, for which the node reads these variables (`node/interfaces.py`)."""

NCCL_CONF_ENV_VARS = ("NCCL_CUMEM_ENABLE", "NCCL_MAX_P2P_NCHANNELS", "NCCL_IB_DISABLE", "NCCL_MNNVL_ENABLE")
"""Tunables that operators may also set in NCCL's config files. Our other defaults prevent hangs in a recovery, so they
override those files, which often come with the machine image."""

_PR_SET_CHILD_SUBREAPER = 36


def become_subreaper() -> None:
    """Become the parent of orphaned descendants, so that they can be reaped."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1)


def reap_orphans(known_pids: set[int]) -> None:
    """Reap exited children, stopping at one in `known_pids`, which its owner reaps."""
    with contextlib.suppress(ChildProcessError):
        while (child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
            if child.si_pid in known_pids:
                return
            os.waitpid(child.si_pid, 0)


class ChildProcess:
    """A process tracked by pidfd, which is safe against pid reuse. Its `worker_pids` exit with it."""

    def __init__(self, pid: int, on_exit: Callable[[ChildProcess], None], worker_pids: tuple[int, ...] = ()) -> None:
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
"""Kubernetes sets `VLLM_PORT` to such a value for a service named `vllm`, and vLLM rejects it."""


def child_environment() -> dict[str, str]:
    """Return the environment of the zygote and its forks."""
    env = {
        name: value
        for name, value in os.environ.items()
        if not (name.startswith("VLLM_") and K8S_SERVICE_LINK.match(value))
        and (value or name not in CHILD_ENV_DEFAULTS)
    }
    # Every group would rendezvous at this address, even the single-member groups that ranks create at startup.
    env.pop("NCCL_COMM_ID", None)
    env.pop("VLLM_DISTRIBUTED_USE_SPLIT_GROUP", None)  # with it, those groups would listen on Gloo's ports
    env.pop("VLLM_ALLOW_RUNTIME_LORA_UPDATING", None)  # with it, a request could have a plugin load an adapter
    if env.get("VLLM_NO_USAGE_STATS", "").strip().lower() not in FALSE_VALUES:
        env["VLLM_NO_USAGE_STATS"] = "1"  # with `true`, vLLM would still send them
    env["MAX_JOBS"] = env.get("MAX_JOBS") or str(max_compiler_jobs())
    # Put our virtual environment first, as if it were activated: compiling kernels at startup needs `ninja`.
    path = os.pathsep.join((sysconfig.get_path("scripts"), env.get("PATH") or os.defpath))
    forced = {name: CHILD_ENV_DEFAULTS[name] for name in FORCED_ENV_VARS}
    return {**CHILD_ENV_DEFAULTS, **read_nccl_conf(NCCL_CONF_ENV_VARS), **env, "PATH": path, **forced}


def fallback_home_env(fallback: Path) -> dict[str, str]:
    """Return variables that redirect an unwritable home, such as `/` in a container, because kernel compilers write
    there. Packages and models keep their locations: `fallback` is often in memory and too small for a download."""
    cache = Path.home() / ".cache"
    cache_home = os.environ.get("XDG_CACHE_HOME") or cache
    hub = Path(os.path.expanduser(os.environ.get("HF_HOME") or f"{cache_home}/huggingface"))
    env, defaults = {}, {}
    if not (can_create_dir(cache.parent) and can_create_dir(cache)):
        env = {"HOME": str(fallback), "HF_HOME": str(hub), "PYTHONUSERBASE": site.getuserbase()}
        if can_create_dir(cache):  # a mounted volume
            defaults["XDG_CACHE_HOME"] = str(cache)
    if not can_create_dir(hub / "modules"):  # a model's code is copied there, even from a local directory
        defaults["HF_MODULES_CACHE"] = str(fallback / "modules")
    return env | {name: value for name, value in defaults.items() if not os.environ.get(name)}


def warn_if_no_home() -> None:
    """Warn if the Hugging Face cache is under the fallback home, as it is for a user without any home."""
    if Path.home().name == FALLBACK_HOME and not os.environ.keys() & {"HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME"}:
        log.warning(
            "no_home",
            reason="every start would download Hugging Face models to the runtime directory, which is often in memory",
            hint="set HOME or HF_HOME to a directory on disk",
        )


class ZygoteHandle(NamedTuple):
    """The part of `ZygoteProcess` that a supervisor inherits."""

    pid: int
    pidfd: int
    socket: socket.socket


class ZygoteProcess:
    """The zygote as seen by its parent. Successive supervisors share its socket."""

    def __init__(
        self,
        listeners: Sequence[socket.socket] = (),
        scratch: Path | None = None,
        gpuless: bool = False,
    ) -> None:
        """Start the zygote. It inherits `listeners` for the front end, and `scratch` holds its fallback home.

        `gpuless` is for a head whose ranks all run on the GPUs of other nodes.
        """
        env = child_environment() | ({} if scratch is None else fallback_home_env(scratch / FALLBACK_HOME))
        self.socket, child_socket = socket.socketpair()
        with child_socket:
            arguments = (str(child_socket.fileno()), str(os.getpid()), *(("--gpuless",) if gpuless else ()))
            self._process = subprocess.Popen(
                [sys.executable, "-m", "elastic_daemon.node.zygote.process", *arguments],
                pass_fds=(child_socket.fileno(), *(listener.fileno() for listener in listeners)),
                env=env,
                start_new_session=True,
            )
        self.pid = self._process.pid
        self.pidfd = linux.pidfd_open(self.pid)

    @property
    def handle(self) -> ZygoteHandle:
        return ZygoteHandle(self.pid, self.pidfd, self.socket)

    def kill(self) -> None:
        """Kill the zygote, and with it all its children."""
        self._process.kill()
        self._process.wait()
        self.socket.close()
        os.close(self.pidfd)


class ZygoteClient:
    """Sends requests to the zygote, one at a time."""

    def __init__(self, process: ZygoteHandle, on_download: Callable[[DownloadProgress], None] = lambda _: None) -> None:
        self._process = process
        self._on_download = on_download
        self._lock = asyncio.Lock()
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    @property
    def pid(self) -> int:
        return self._process.pid

    async def connect(self, on_exit: Callable[[], None]) -> None:
        """Connect to the zygote. `on_exit` is called when it exits, after which nothing can be forked or reaped."""
        asyncio.get_running_loop().add_reader(self._process.pidfd, self._on_pidfd_ready, on_exit)
        self._reader, self._writer = await asyncio.open_connection(sock=self._process.socket, limit=MAX_LINE_BYTES)

    async def list_children(self, timeout_s: float) -> ChildList:
        """List the zygote's children after a supervisor failover. Raise ControlClosed if it has exited or hangs.

        The previous supervisor may have left a partial request or an unread reply, hence the newline and the token.
        """
        token = secrets.token_hex(8)
        self._writer.write(b"\n" + encode(ListChildren(token)))
        try:
            return await asyncio.wait_for(self._receive_child_list(token), timeout_s)
        except TimeoutError:
            raise ControlClosed(
                f"the zygote (pid {self.pid}) did not reply within {timeout_s:g} s, so no supervisor can take over"
            ) from None

    async def _receive_child_list(self, token: str) -> ChildList:
        while True:
            with contextlib.suppress(InvalidMessage):
                if isinstance(reply := await self._receive(), ChildList) and reply.token == token:
                    return reply

    async def call[ReplyT](self, request: ToZygote, reply_type: type[ReplyT]) -> ReplyT:
        """Send a request and return the reply.

        Raise the ConfigError or StartError that the zygote reports, or ControlClosed if it has exited.
        """
        async with self._lock:
            if self._writer.is_closing():
                raise ControlClosed("the zygote has exited")
            try:
                self._writer.write(encode(request))
                await self._writer.drain()
                while isinstance(reply := await self._receive(), DownloadProgress):
                    self._on_download(reply)
            except OSError as error:
                raise ControlClosed(f"the zygote has exited: {error}") from error
        if isinstance(reply, ZygoteError):
            raise (ConfigError if reply.exit_code == ConfigError.exit_code else StartError)(reply.error)
        assert isinstance(reply, reply_type), f"unexpected reply {reply} to {request}"
        return reply

    async def _receive(self) -> FromZygote | None:
        if not (line := await self._reader.readline()):
            raise ControlClosed(f"the zygote has exited: {read_exit_reason(self.pid) or 'connection closed'}")
        return FROM_ZYGOTE.decode(line)

    async def fork(self, request: ForkRequest, on_exit: Callable[[ChildProcess], None]) -> ChildProcess:
        forked = await self.call(request, Forked)
        return ChildProcess(forked.pid, on_exit, forked.worker_pids)

    async def reap(self, child: ChildProcess) -> str:
        """Reap an exited child, which frees its pid, and return its exit reason."""
        reaped = await self.call(Reap(child.pid), Reaped)
        child.close()
        return reaped.status

    def _on_pidfd_ready(self, on_exit: Callable[[], None]) -> None:
        asyncio.get_running_loop().remove_reader(self._process.pidfd)
        on_exit()

    def stop(self) -> None:
        """Kill the zygote, and with it all its children."""
        asyncio.get_running_loop().remove_reader(self._process.pidfd)
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._process.pidfd, signal.SIGKILL)
        wait_readable(self._process.pidfd)
        self._writer.transport.abort()
