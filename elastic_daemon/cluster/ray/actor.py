"""The Ray actor that reserves a node's resources and launches its agent."""

import os
import shlex
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import ray

from elastic_daemon.cluster.certificates import create_key_and_csr
from elastic_daemon.cluster.ray.agent_dir import AgentDir, ProcessId
from elastic_daemon.settings.schema import Device

POLL_INTERVAL_S: Final = 0.5

IDLE_TIMEOUT_S: Final = 60.0
"""An actor that gets no agent within this time exits and frees its resources."""

LINGER_AFTER_FAILURE_S: Final = 10.0
"""How long an actor outlives a failed agent, so that the pool can fetch the reason."""

TAIL_BYTES: Final = 4096
TAIL_LINES: Final = 3


@dataclass(frozen=True)
class ActorLocation:
    """An actor's node. `csr` is the certificate request for a new agent, or None if an agent is already running."""

    node: str
    address: str
    csr: bytes | None


@dataclass(frozen=True)
class AgentExit:
    """An agent's exit status and last log lines."""

    status: int | None
    log_tail: str


class AgentActor:
    """Detached actors outlive the pool that created them, so the remote method names must stay stable."""

    def __init__(self, head_address: str, device: Device, ranks: int, watchdog_flags: tuple[str, ...]) -> None:
        self._head_address = head_address
        self._device = device
        self._ranks = ranks
        self._watchdog_flags = watchdog_flags
        self._address = str(ray.util.get_node_ip_address())
        self._agent_dir = AgentDir.for_head(head_address)
        self._process_id = ProcessId.from_pid(os.getpid())
        self._agent_dir.set_actor(self._process_id)
        self._started = self._agent_dir.is_locked
        threading.Thread(target=self._exit_when_idle, daemon=True).start()

    def settle(self) -> ActorLocation:
        """Report this actor's location, and create a key unless an agent is already running."""
        csr = None if self._started else create_key_and_csr(self._agent_dir.key_path)
        return ActorLocation(ray.get_runtime_context().get_node_id(), self._address, csr)

    def start(self, certificates: bytes) -> None:
        """Complete the key file with the signed `certificates`, and launch the agent."""
        with self._agent_dir.key_path.open("ab") as key:
            key.write(certificates)
        agent = (
            *(sys.executable, "-m", "elastic_daemon.cli", "agent", self._head_address, "--once"),
            *("--hosts-key", str(self._agent_dir.key_path), "--device", self._device),
            *(("--ranks", str(self._ranks)) if self._device is Device.CPU else ()),  # Ray sets CUDA_VISIBLE_DEVICES
            *("--name", self._address, "--runtime-dir", str(self._agent_dir.runtime_dir)),
            f"--watchdog-flags={shlex.join(self._watchdog_flags)}",
        )
        monitor = (sys.executable, "-P", "-m", "elastic_daemon.cluster.ray.agent_monitor", str(self._agent_dir.path))
        subprocess.run((*monitor, *agent), check=True, start_new_session=True)
        self._started = True

    def stop(self) -> None:
        """Make the agent move its ranks to other nodes and exit."""
        self._agent_dir.stop_agent()

    def look(self) -> AgentExit | None:
        """Return how the agent exited, or None while it runs."""
        return None if self._agent_dir.is_locked else AgentExit(self._agent_dir.exit_status, _read_log_tail())

    def _exit_when_idle(self) -> None:
        """Exit once there is no agent. The pool may be gone, so the actor cannot rely on being killed."""
        idle_until = time.monotonic() + IDLE_TIMEOUT_S
        while self._started or time.monotonic() < idle_until:
            if self._started and not self._agent_dir.is_locked:
                if self._agent_dir.exit_status != 0:
                    time.sleep(LINGER_AFTER_FAILURE_S)
                break
            time.sleep(POLL_INTERVAL_S)
        if self._agent_dir.actor == self._process_id:
            self._agent_dir.remove()
        os._exit(0)


def _read_log_tail() -> str:
    """Return the end of this actor's stderr, which the agent inherits."""
    try:
        with Path("/proc/self/fd/2").open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
            return "\n".join(log.read().decode(errors="replace").splitlines()[-TAIL_LINES:])
    except OSError:
        return ""
