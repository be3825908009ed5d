"""The peer-to-peer transfers that change a layer from one expert table to another."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from elastic_daemon.controller.placement.model import EMPTY, IntArray, PlacementError


class Transfer(NamedTuple):
    """A copy from the `sender`'s `slot` to `slots` of the `receiver`. Both are dense indices, and may be equal."""

    sender: int
    slot: int
    receiver: int
    slots: tuple[int, ...]


def plan_transfers(old: IntArray, new: IntArray, hosts: Sequence[int]) -> list[Transfer]:
    """Return the transfers that change a layer's table [N * S] from `old` to `new`, in the same order on every rank.

    `hosts` has each rank's node. A rank receives only experts that it lacks, each once, and from its own node if
    possible. The group waits for the busiest sender, so the holder that has sent the least goes next. Raise
    PlacementError if no rank holds a needed expert.
    """
    size = len(old) // len(hosts)
    changed = np.flatnonzero((old != new) & (new != EMPTY))
    wanted: dict[tuple[int, int], list[int]] = defaultdict(list)  # (expert, receiver) -> slots
    for physical, expert in zip(changed.tolist(), new[changed].tolist(), strict=True):
        wanted[expert, physical // size].append(physical % size)
    needed = {expert for expert, _ in wanted}
    holders: dict[int, dict[int, int]] = defaultdict(dict)  # expert -> rank -> slot
    for physical, expert in enumerate(old.tolist()):
        if expert in needed:
            holders[expert].setdefault(physical // size, physical % size)

    sent, transfers = [0] * len(hosts), []
    for expert, receiver in sorted(wanted, key=lambda key: len(holders[key[0]])):  # the fewest possible senders first
        if not (held := holders[expert]):
            raise PlacementError(f"no rank holds expert {expert}, which rank {receiver} needs")
        same_node = [rank for rank in held if hosts[rank] == hosts[receiver]]
        sender = receiver if receiver in held else min(same_node or held, key=sent.__getitem__)
        sent[sender] += sender != receiver
        transfers.append(Transfer(sender, held[sender], receiver, tuple(wanted[expert, receiver])))
    return transfers


def take_concurrent_layers(layers: Iterable[Sequence[Transfer]]) -> Iterator[Sequence[Transfer]]:
    """Yield the transfers of consecutive layers, until a rank would send in two of them or receive in two.

    Links are full duplex, and a layer often has one sender, so these layers together take as long as the slowest.
    """
    senders: set[int] = set()
    receivers: set[int] = set()
    for transfers in layers:
        if any(transfer.sender in senders or transfer.receiver in receivers for transfer in transfers):
            return
        senders.update(transfer.sender for transfer in transfers)
        receivers.update(transfer.receiver for transfer in transfers)
        yield transfers
