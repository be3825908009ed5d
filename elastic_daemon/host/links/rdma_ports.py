"""Whether a group cannot be made because this host has lost a port for RDMA.

NCCL lists the ports that are up once in each process, and takes a dead one for every later group. All members then wait
alike, and nothing tells the supervisor whose fault that is. A new process would do without the port.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from elastic_daemon.errors import ElasticError
from elastic_daemon.host.endings import PORT_DOWN

PATIENCE_S = 10.0
"""NCCL may not use that port at all. A group that fails for the death of a member is made again sooner."""


class RdmaPorts:
    """Of one rank, made before its first communicator."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._relied_on = self._active()
        self._tried_s = 0.0

    def _active(self) -> set[str]:
        active = set()
        for state in self._root.glob("sys/class/infiniband/*/ports/*/state"):
            with contextlib.suppress(OSError):  # the card may just be going
                if state.read_text().split()[-1:] == ["ACTIVE"]:
                    active.add(f"{state.parents[2].name}:{state.parent.name}")
        return active

    def connected(self) -> None:
        """With other hosts. Ports that are down now were not needed for that."""
        self._tried_s = 0.0
        self._relied_on &= self._active()

    def failed(self, tried_s: float) -> None:
        """To connect with other hosts. Raises ElasticError if this rank is to start again."""
        self._tried_s += tried_s
        if self._tried_s >= PATIENCE_S and (lost := self._relied_on - self._active()):
            raise ElasticError(f"{PORT_DOWN} ({', '.join(sorted(lost))}), and NCCL cannot connect")
