"""The Ray actor that reserves a node's resources and launches its agent."""

import os
import shlex
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import ray

from elastic_daemon.cluster.certificates import create_key_and_csr
from elastic_daemon.cluster.ray.agent_dir import AgentDir, ProcessId
from elastic_daemon.cluster.ray.discovery import ANY_CPU, RESOURCES, VISIBLE_DEVICES_ENV, join_gpu_ids
from elastic_daemon.cluster.ray.reservation import Reservation, own_units
from elastic_daemon.settings.schema import Device

POLL_INTERVAL_S: Final = 0.5

IDLE_TIMEOUT_S: Final = 60.0
"""An actor that gets no agent within this time exits and frees its resources."""

LINGER_AFTER_FAILURE_S: Final = 10.0
"""How long an actor outlives a failed agent, so that the pool can fetch the reason."""

TAIL_BYTES: Final = 4096
TAIL_LINES: Final = 3

RAY_ENV_PREFIXES: Final = ("RAY_", "OMP_NUM_THREADS", "PYTHONBREAKPOINT")
"""Prefixes of the variables that Ray sets for actors. Some are secret, and one would change how ranks compute."""


def make_agent_environment(actor: Mapping[str, str], copied: Mapping[str, str], units: Sequence[str]) -> dict[str, str]:
    """Return the environment of an agent, from its actor's and the variables `copied` from the head."""
    env = {name: value for name, value in actor.items() if not name.startswith(RAY_ENV_PREFIXES)} | dict(copied)
    env["PYTHONSAFEPATH"] = "1"  # modules in Ray's working directory could shadow ours
    if ANY_CPU not in units:  # Ray can be told not to set this, and the agent would then use all GPUs
        env[VISIBLE_DEVICES_ENV] = join_gpu_ids(units)
    return env


@dataclass(frozen=True)
class ActorLocation:
    """An actor's node. `csr` is the certificate request for a new agent, or None if an agent is already running.

    `units` is the number of GPUs that the agent has or would get.
    """

    node: str
    address: str
    csr: bytes | None
    units: int


@dataclass(frozen=True)
class AgentRunning:
    unreserved: int  # the agent's GPUs that Ray has given to other jobs


@dataclass(frozen=True)
class AgentExit:
    """An agent's exit status and last log lines."""

    status: int | None
    log_tail: str


class AgentActor:
    """Detached actors outlive the pool that created them, so the remote method names must stay stable."""

    def __init__(self, head_address: str, device: Device, watchdog_flags: tuple[str, ...]) -> None:
        self._head_address = head_address
        self._device = device
        self._watchdog_flags = watchdog_flags
        self._address = str(ray.util.get_node_ip_address())
        self._agent_dir = AgentDir.for_head(head_address)
        self._process_id = ProcessId.from_pid(os.getpid())
        self._agent_dir.set_actor(self._process_id)
        self._started = self._agent_dir.is_locked
        self._units = own_units()
        self._reservation = Reservation(RESOURCES[device])
        threading.Thread(target=self._exit_when_idle, daemon=True).start()
        if self._started:  # its GPUs are not the ones that Ray would choose now
            assigned, self._units = self._units, self._agent_dir.units
            others = (Counter(self._units) - Counter(assigned)).elements()
            threading.Thread(target=self._reservation.keep, args=(others,), daemon=True).start()

    def settle(self) -> ActorLocation:
        """Report this actor's location, and create a key unless an agent is already running."""
        csr = None if self._started else create_key_and_csr(self._agent_dir.key_path)
        return ActorLocation(ray.get_runtime_context().get_node_id(), self._address, csr, len(self._units))

    def start(self, certificates: bytes, ranks: int, copied: Mapping[str, str]) -> None:
        """Complete the key file with the signed `certificates`, and launch the agent with the `copied` variables."""
        self._agent_dir.set_units(self._units)
        with self._agent_dir.key_path.open("ab") as key:
            key.write(certificates)
        agent = (
            *(sys.executable, "-m", "elastic_daemon.cli", "agent", self._head_address, "--once"),
            *("--hosts-key", str(self._agent_dir.key_path), "--device", self._device, "--ranks", str(ranks)),
            *("--name", self._address, "--runtime-dir", str(self._agent_dir.runtime_dir)),
            f"--watchdog-flags={shlex.join(self._watchdog_flags)}",
        )
        monitor = (sys.executable, "-P", "-m", "elastic_daemon.cluster.ray.agent_monitor", str(self._agent_dir.path))
        env = make_agent_environment(os.environ, copied, self._units)
        subprocess.run((*monitor, *agent), env=env, check=True, start_new_session=True)
        self._started = True

    def stop(self) -> None:
        """Make the agent move its ranks to other nodes and exit."""
        self._agent_dir.stop_agent()

    def look(self) -> AgentRunning | AgentExit:
        if self._agent_dir.is_locked:
            return AgentRunning(self._reservation.missing)
        return AgentExit(self._agent_dir.exit_status, _read_log_tail())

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
