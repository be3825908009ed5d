"""The trigger of `ELASTIC_FAULT_CORRUPT`: one JSON request and one reply on a Unix socket of the process to damage."""

import json
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from elastic_daemon.errors import ElasticError

FAULT_VARIABLE = "ELASTIC_FAULT_CORRUPT"
REPLY_TIMEOUT_S = 30.0

Damage = Literal["nan", "finite", "bit", "arithmetic"]
Target = Literal["expert", "dense"]


@dataclass(frozen=True)
class Corruption:
    """A fault to inject.

    `nan` and `finite` overwrite whole tensors, and `bit` flips the lowest bit of one value. `arithmetic` changes no
    weight: the MoE kernel multiplies its output by `factor` until the process exits, except inside CUDA graphs.
    """

    damage: Damage = "finite"
    target: Target = "expert"
    layer: int = 0
    """The index of the MoE layer whose experts are damaged."""
    slot: int | None = None
    """A slot of this process. The default is all slots in use, or the first one for a single bit."""
    tensor: str = "norm"
    """Selects the first dense tensor whose name contains this."""
    factor: float = -8.0


@dataclass(frozen=True)
class Injection:
    """What was damaged, at Unix time `time`: a dense tensor, or an MoE layer and its (layer, slot) pairs."""

    time: float
    tensors: tuple[str, ...] = ()
    slots: tuple[tuple[int, int], ...] = ()


def fault_environment(directory: Path) -> dict[str, str]:
    """Return the variable that makes all ranks of a daemon accept faults on sockets in `directory`."""
    return {FAULT_VARIABLE: json.dumps({"rank": None, "directory": str(directory)})}


def socket_path(directory: Path, rank: int, shard: int) -> Path:
    return directory / f"corrupt-{rank}-{shard}"


def inject(directory: Path, rank: int, corruption: Corruption, shard: int = 0) -> Injection:
    """Damage one process of a rank, and return once that is done. Raises ElasticError."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(REPLY_TIMEOUT_S)
            connection.connect(str(socket_path(directory, rank, shard)))
            connection.sendall(msgspec.json.encode(corruption) + b"\n")
            with connection.makefile("rb") as replies:
                reply: Injection | str = msgspec.json.decode(replies.readline(), type=Injection | str)
    except (OSError, msgspec.DecodeError) as error:
        reply = str(error)
    if isinstance(reply, str):
        raise ElasticError(f"cannot corrupt shard {shard} of rank {rank}: {reply}")
    return reply
