"""Who hands which expert to whom, when a layer changes from one table to another."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from elastic_daemon.placement.model import EMPTY, IntArray, PlacementError


class Transfer(NamedTuple):
    """What `sender` has in `slot` goes into `slots` of `receiver`, which may be the same. Ranks are dense indices."""

    sender: int
    slot: int
    receiver: int
    slots: tuple[int, ...]


def plan_transfers(old: IntArray, new: IntArray, hosts: Sequence[int]) -> list[Transfer]:
    """From the row `old` [N * S] of a layer to `new`, in the same order for whoever asks. `hosts`: of each rank.

    A rank gets an expert once, none that it has, and from its own host if it can. The group waits for the rank that
    sends most, so the holder that has sent least sends next. Raises PlacementError for an expert that nobody holds.
    """
    size = len(old) // len(hosts)
    changed = np.flatnonzero((old != new) & (new != EMPTY))
    wanted: dict[tuple[int, int], list[int]] = defaultdict(list)
    for place, expert in zip(changed.tolist(), new[changed].tolist(), strict=True):
        wanted[expert, place // size].append(place % size)
    asked = {expert for expert, _ in wanted}
    holders: dict[int, dict[int, int]] = defaultdict(dict)
    for place, expert in enumerate(old.tolist()):
        if expert in asked:
            holders[expert].setdefault(place // size, place % size)

    sent, found = [0] * len(hosts), []
    for expert, receiver in sorted(wanted, key=lambda want: len(holders[want[0]])):  # first where there is no choice
        if not (held := holders[expert]):
            raise PlacementError(f"no rank holds expert {expert}, which rank {receiver} is to get")
        near = [rank for rank in held if hosts[rank] == hosts[receiver]]
        sender = receiver if receiver in held else min(near or held, key=sent.__getitem__)
        sent[sender] += sender != receiver
        found.append(Transfer(sender, held[sender], receiver, tuple(wanted[expert, receiver])))
    return found


def take_concurrent_layers(layers: Iterable[Sequence[Transfer]]) -> Iterator[Sequence[Transfer]]:
    """The transfers of the first layers, as far as no rank sends in two of them, and none receives in two.

    A link carries both ways at once, and a layer often has one sender: together they take as long as the longest.
    """
    senders: set[int] = set()
    receivers: set[int] = set()
    for planned in layers:
        if any(one.sender in senders or one.receiver in receivers for one in planned):
            return
        senders.update(one.sender for one in planned)
        receivers.update(one.receiver for one in planned)
        yield planned
