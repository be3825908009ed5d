"""The actor that stands for an agent on a node of Ray: it books what the ranks use, and starts the agent."""

from __future__ import annotations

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

from elastic_daemon.on_ray.certificates import make_key
from elastic_daemon.on_ray.lodging import Known, Lodging
from elastic_daemon.settings.settings import Device

TURN_S: Final = 0.5

IDLE_S: Final = 60.0
"""An actor that nobody gives an agent gives back what it has booked."""

TOLD_S: Final = 10.0
"""How long it stays after an agent that went wrong, to be asked why."""

TAIL_BYTES: Final = 4096
TAIL_LINES: Final = 3


@dataclass(frozen=True)
class Found:
    """Where the actor is. `request`: for the certificate of a new agent; None: one lives there from before."""

    node: str
    address: str
    request: bytes | None


@dataclass(frozen=True)
class Ended:
    """An agent has ended with this `status`. `said`: what was last in its log."""

    status: int | None
    said: str


class AgentHolder:
    def __init__(self, first: str, device: Device, ranks: int, watchdog_flags: tuple[str, ...]) -> None:
        """`first`: where the first host listens."""
        self._first = first
        self._device = device
        self._ranks = ranks
        self._watchdog_flags = watchdog_flags
        self._lodging = Lodging.towards(first)
        self._me = Known.of(os.getpid())
        self._lodging.hold(self._me)
        self._started = self._lodging.is_taken
        threading.Thread(target=self._leave_in_time, daemon=True).start()

    def settle(self) -> Found:
        request = None if self._started else make_key(self._lodging.key)
        return Found(ray.get_runtime_context().get_node_id(), self._address, request)

    def start(self, certificates: bytes) -> None:
        with self._lodging.key.open("ab") as key:
            key.write(certificates)
        agent = (
            *(sys.executable, "-m", "elastic_daemon.cli", "agent", self._first, "--once"),
            *("--hosts-key", str(self._lodging.key), "--device", self._device, "--ranks", str(self._ranks)),
            *("--name", self._address, "--runtime-dir", str(self._lodging.runtime_dir)),
            f"--watchdog-flags={shlex.join(self._watchdog_flags)}",
        )
        warden = (sys.executable, "-P", "-m", "elastic_daemon.on_ray.warden", str(self._lodging.path))
        subprocess.run((*warden, *agent), check=True, start_new_session=True)
        self._started = True

    def look(self) -> Ended | None:
        """None: the agent lives."""
        return None if self._lodging.is_taken else Ended(self._lodging.status, _tail_of_log())

    @property
    def _address(self) -> str:
        return str(ray.util.get_node_ip_address())

    def _leave_in_time(self) -> None:
        """Whatever becomes of those who could tell this actor to."""
        idle_until = time.monotonic() + IDLE_S
        while self._started or time.monotonic() < idle_until:
            if self._started and not self._lodging.is_taken:
                if self._lodging.status != 0:
                    time.sleep(TOLD_S)
                break
            time.sleep(TURN_S)
        if self._lodging.holder == self._me:
            self._lodging.clear()
        os._exit(0)


def _tail_of_log() -> str:
    """The agent writes where Ray has its actor write."""
    try:
        with Path("/proc/self/fd/2").open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
            return "\n".join(log.read().decode(errors="replace").splitlines()[-TAIL_LINES:])
    except OSError:
        return ""
