"""What vLLM's connector asks of NIXL, within one process: reads copy memory when the test lets them end."""

from __future__ import annotations

import ctypes
import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np


class Gone(Exception):
    """What NIXL says where the other side has died."""


@dataclass
class Read:
    """`pairs`: where to, where from, and how many bytes."""

    agent: str
    pairs: list[tuple[int, int, int]]
    notice: bytes
    state: str = "PROC"


class Network:
    """All agents. `chance`: of a read to end when somebody looks."""

    def __init__(self, draws: random.Random, chance: float = 0.3) -> None:
        self.random, self.chance = draws, chance
        self.hear: dict[str, Callable[[str], None]] = {}
        """By agent: called with each notice that it gets. Those that are missing have died."""


class Nixl:
    """One agent, with what vLLM calls of `nixl_agent`."""

    def __init__(self, network: Network, name: str) -> None:
        self.network, self.name = network, name
        self._numbers = itertools.count(1)
        self._lists: dict[int, tuple[str, np.ndarray[Any, Any]]] = {}
        self.reads: dict[int, Read] = {}
        self.notices: list[bytes] = []
        """That others have sent."""

    def get_agent_metadata(self) -> bytes:
        return self.name.encode()

    def get_reg_descs(self, ranges: Any, kind: str) -> Any:
        return ranges

    def register_memory(self, ranges: Any, backends: Sequence[str]) -> None: ...

    def deregister_memory(self, ranges: Any) -> None: ...

    def get_xfer_descs(self, blocks: Any, kind: str) -> np.ndarray[Any, Any]:
        return np.asarray(blocks)

    def prep_xfer_dlist(self, agent: str, blocks: np.ndarray[Any, Any], mem_type: str = "") -> int:
        """Rows are address, length and device of a block, or of the first of several, with their stride and count."""
        if blocks.shape[1] == 5:
            rows = blocks.tolist()
            blocks = np.array(
                [(at + n * stride, size, on) for at, size, on, stride, count in rows for n in range(count)]
            )
        number = next(self._numbers)
        self._lists[number] = agent, blocks
        return number

    def release_dlist_handle(self, number: int) -> None:
        del self._lists[number]

    def add_remote_agent(self, metadata: bytes) -> str:
        return metadata.decode()

    def remove_remote_agent(self, agent: str) -> None: ...

    def check_remote_metadata(self, agent: str) -> bool:
        return agent in self.network.hear

    def make_prepped_xfer(
        self, kind: str, own: int, own_blocks: Any, other: int, other_blocks: Any, notif_msg: bytes
    ) -> int:
        assert kind == "READ"
        agent, theirs = self._lists[other]
        to, source = self._lists[own][1][own_blocks], theirs[other_blocks]
        assert (to[:, 1] == source[:, 1]).all()
        pairs = [(int(a[0]), int(b[0]), int(a[1])) for a, b in zip(to, source, strict=True)]
        number = next(self._numbers)
        self.reads[number] = Read(agent, pairs, notif_msg)
        return number

    def transfer(self, number: int) -> None:
        if self.reads[number].agent not in self.network.hear:
            raise Gone

    def check_xfer_state(self, number: int) -> str:
        read = self.reads[number]
        if read.state == "PROC" and read.agent not in self.network.hear:
            raise Gone
        if read.state == "PROC" and self.network.random.random() < self.network.chance:
            for to, source, length in read.pairs:
                ctypes.memmove(to, source, length)
            self.send_notif(read.agent, read.notice)
            read.state = "DONE"
        return read.state

    def get_xfer_telemetry(self, number: int) -> None: ...

    def release_xfer_handle(self, number: int) -> None:
        del self.reads[number]

    def send_notif(self, agent: str, notif_msg: bytes) -> None:
        if agent not in self.network.hear:
            raise Gone
        self.network.hear[agent](notif_msg.decode())

    def get_new_notifs(self) -> dict[str, list[bytes]]:
        heard, self.notices = self.notices, []
        return {"another": heard}
