"""An in-process fake of NIXL. A read copies memory when the test lets it complete."""

import ctypes
import itertools
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np


class PeerGoneError(Exception):
    """The remote agent has died."""


@dataclass
class Read:
    """A pending read. `pairs` holds (destination, source, length)."""

    agent: str
    pairs: list[tuple[int, int, int]]
    notification: bytes
    state: str = "PROC"


class Network:
    """All agents. `chance` is the probability that a read completes when it is polled."""

    def __init__(self, rng: random.Random, chance: float = 0.3) -> None:
        self.random, self.chance = rng, chance
        self.handlers: dict[str, Callable[[str], None]] = {}
        """The notification handler of each live agent."""


class Nixl:
    """One agent, with the methods of `nixl_agent` that vLLM calls."""

    def __init__(self, network: Network, name: str) -> None:
        self.network, self.name = network, name
        self._numbers = itertools.count(1)
        self._lists: dict[int, tuple[str, np.ndarray[Any, Any]]] = {}
        self.reads: dict[int, Read] = {}
        self.notifications: list[bytes] = []

    def get_agent_metadata(self) -> bytes:
        return self.name.encode()

    def get_reg_descs(self, ranges: Any, kind: str) -> Any:
        return ranges

    def register_memory(self, ranges: Any, backends: Sequence[str]) -> None: ...

    def deregister_memory(self, ranges: Any) -> None: ...

    def get_xfer_descs(self, blocks: Any, kind: str) -> np.ndarray[Any, Any]:
        return np.asarray(blocks)

    def prep_xfer_dlist(self, agent: str, blocks: np.ndarray[Any, Any], mem_type: str = "") -> int:
        """Each row is (address, length, device), optionally followed by a stride and a count."""
        if blocks.shape[1] == 5:
            rows = blocks.tolist()
            blocks = np.array(
                [
                    (address + n * stride, size, device)
                    for address, size, device, stride, count in rows
                    for n in range(count)
                ]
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
        return agent in self.network.handlers

    def make_prepped_xfer(
        self, kind: str, local: int, local_ids: Any, remote: int, remote_ids: Any, notif_msg: bytes
    ) -> int:
        assert kind == "READ"
        agent, remote_blocks = self._lists[remote]
        destination, source = self._lists[local][1][local_ids], remote_blocks[remote_ids]
        assert (destination[:, 1] == source[:, 1]).all()
        pairs = [(int(a[0]), int(b[0]), int(a[1])) for a, b in zip(destination, source, strict=True)]
        number = next(self._numbers)
        self.reads[number] = Read(agent, pairs, notif_msg)
        return number

    def transfer(self, number: int) -> None:
        if self.reads[number].agent not in self.network.handlers:
            raise PeerGoneError

    def check_xfer_state(self, number: int) -> str:
        read = self.reads[number]
        if read.state == "PROC" and read.agent not in self.network.handlers:
            raise PeerGoneError
        if read.state == "PROC" and self.network.random.random() < self.network.chance:
            for destination, source, length in read.pairs:
                ctypes.memmove(destination, source, length)
            self.send_notif(read.agent, read.notification)
            read.state = "DONE"
        return read.state

    def get_xfer_telemetry(self, number: int) -> None: ...

    def release_xfer_handle(self, number: int) -> None:
        del self.reads[number]

    def send_notif(self, agent: str, notif_msg: bytes) -> None:
        if agent not in self.network.handlers:
            raise PeerGoneError
        self.network.handlers[agent](notif_msg.decode())

    def get_new_notifs(self) -> dict[str, list[bytes]]:
        received, self.notifications = self.notifications, []
        return {"another": received}
