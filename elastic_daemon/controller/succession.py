"""One controller takes over from another, whose supervisor has died: what it leaves, and how the next goes on. Pure.

Ranks and front end live on meanwhile. The next controller fences whoever is ready in a new epoch, like after any loss;
operators' orders that were under way are forgotten.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import Capacity
from elastic_daemon.controller.core import Core
from elastic_daemon.controller.deadlines import Wait
from elastic_daemon.controller.display import Display
from elastic_daemon.controller.experts import Experts
from elastic_daemon.controller.frontend import Frontend, FrontendState
from elastic_daemon.controller.group import Group
from elastic_daemon.controller.membership import ALIVE, IN_GROUP, RankState
from elastic_daemon.controller.orders import Orders
from elastic_daemon.controller.phases import Phase
from elastic_daemon.controller.stopping import Stopping

DIED_UNHEARD = "its process ended while there was no supervisor"


class Succession:
    def __init__(
        self,
        core: Core,
        stopping: Stopping,
        frontend: Frontend,
        experts: Experts,
        capacity: Capacity,
        group: Group,
        orders: Orders,
        display: Display,
    ) -> None:
        self._core = core
        self._stopping = stopping
        self._frontend = frontend
        self._experts = experts
        self._capacity = capacity
        self._group = group
        self._orders = orders
        self._display = display
        self._state: tuple[Any, ...] = ()  # that the legacy was last made from
        self._legacy: p.Legacy | None = None  # the last one

    # What is left.

    def bequeath(self) -> tuple[p.Bequeath, ...]:
        """The legacy, if it is another than the last one."""
        if (state := self._state_now()) == self._state:
            return ()
        self._state, before, self._legacy = state, self._legacy, self._make_legacy()
        return () if self._legacy == before else (p.Bequeath(self._legacy),)

    def _state_now(self) -> tuple[Any, ...]:
        """All that the legacy depends on, cheap to compare: this is looked at after every event."""
        capacity, orders = self._capacity, self._orders
        return (
            self._core.ranks.changes,
            capacity.gpus.is_known,
            capacity.automatic,
            capacity.left_out.copy(),
            orders.wanted_without,
            orders.ordered_without,
            self._display.opened,
            self._stopping.by,
            self._core.closed,
            self._stopping.ended,
            # Not who of them is done: all would wait while the legacy is made once for each.
            (self._core.phase is Phase.REGROUPING, bool(self._group.loading)),
            self._experts.tokens,
            capacity.start_s,
            self._group.connect_s,
        )

    def _make_legacy(self) -> p.Legacy:
        core, capacity, gpus = self._core, self._capacity, self._capacity.gpus
        wanted = self._orders.wanted_without
        alive = core.ranks.where(*ALIVE)
        there = {row.rank for row in alive}
        missing = wanted - there
        return p.Legacy(
            epoch=core.epoch,
            incarnation=core.ranks.last_incarnation,
            ranks=tuple(
                p.LegacyRank(
                    row.rank,
                    row.incarnation,
                    row.starts,
                    gpus.places_of(row.rank),
                    row.state is not RankState.STARTING,
                    self._experts.layouts.get(row.rank),
                    newcomer=row.state not in IN_GROUP,
                    began=row.since if row.state is RankState.STARTING else None,
                )
                for row in alive
            ),
            absent={row.rank: row.reason or row.state.value for row in core.ranks if row.rank in missing},
            wanted=tuple(sorted(wanted)),
            left_out={rank: why for rank, why in capacity.left_out.items() if rank not in there},  # else it drains
            ordered=tuple(sorted(self._orders.ordered_without)),
            automatic=capacity.automatic,
            layers=self._experts.layers,
            gpus=gpus.homes,
            served=self._display.opened,
            stop_by=self._stopping.by,
            ended=self._stopping.ended,
            loading=tuple(self._group.loading),
            closed=core.closed,
            tokens=self._experts.tokens,
            start_s=capacity.start_s,
            connect_s=self._group.connect_s,
            places={rank: places for rank in sorted(missing) if (places := gpus.places_of(rank))},
        )

    # What is taken over.

    def take_over(
        self,
        legacy: p.Legacy,
        living: Collection[p.Identity],
        frontend: FrontendState,
        host_copies: Collection[tuple[int, int]],
    ) -> None:
        core, capacity, ranks = self._core, self._capacity, self._core.ranks
        ranks.inherit(legacy.epoch, legacy.incarnation)
        if legacy.ended is not None:
            return self._stopping.exit(*legacy.ended)
        if legacy.closed and legacy.stop_by is not None:
            self._stopping.close(legacy.stop_by)
        alive = [one for one in legacy.ranks if (one.rank, one.incarnation) in living]
        self._experts.layers = legacy.layers
        self._experts.tokens = legacy.tokens
        self._experts.host_copies = set(host_copies)
        self._display.opened = legacy.served
        self._group.connect_s = legacy.connect_s
        capacity.start_s = legacy.start_s
        capacity.automatic = legacy.automatic
        capacity.left_out = dict(legacy.left_out)
        capacity.gpus.inherit({one.rank: one.gpus for one in alive}, legacy.gpus)
        for rank, why in legacy.absent.items():
            ranks.enrol(rank, core.now, why)
        had_group = legacy.epoch > 0  # else it still started: ranks say again that they are ready
        for one in alive:
            self._adopt(one, ready=one.ready and had_group)
        self._orders.trim(legacy.wanted)
        capacity.ordered = set(legacy.ordered) & capacity.wanted
        missing = capacity.wanted - {one.rank for one in alive}
        dead = [one for one in legacy.ranks if one.rank in missing]
        places = legacy.places | {one.rank: one.gpus for one in dead}
        for rank in missing:
            capacity.gpus.keep_for(rank, places.get(rank, ()))
        for one in dead:
            self._adopt(one, ready=one.ready and had_group)
        self._frontend.inherit(frontend)
        gone = dict.fromkeys((one.rank for one in dead), DIED_UNHEARD)
        if had_group:
            newcomers = {one.rank for one in legacy.ranks if one.newcomer}
            self._group.take_over(gone, newcomers, legacy.loading, legacy.served)
        else:
            core.deadlines.arm(Wait.START, core.now + core.policy.start_timeout_s)
            self._group.lose(gone)
            core.publish()
        if legacy.stop_by is not None:
            self._stopping.ask(max(legacy.stop_by - core.now, 0.0), None, self._frontend.is_ready)

    def _adopt(self, one: p.LegacyRank, *, ready: bool) -> None:
        core = self._core
        # One that only has to say again that it is ready must not make a start look short.
        began = core.now - self._capacity.start_s if one.began is None else one.began
        core.ranks.adopt(one.rank, one.incarnation, one.starts, began)
        if ready:
            core.ranks.move(one.rank, RankState.STANDBY, core.now)
            self._experts.layouts[one.rank] = one.layout
        else:
            core.deadlines.arm(Wait.RANK_START, core.now + core.policy.start_timeout_s, one.rank)
