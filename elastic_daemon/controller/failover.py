"""One controller takes over from another, whose supervisor has died: what it leaves, and how the next goes on. Pure.

Ranks and front end live on meanwhile. The next controller fences whoever is ready in a new epoch, like after any loss;
operators' orders that were under way are forgotten.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.frontend import FrontendLifecycle, FrontendState
from elastic_daemon.controller.membership import ALIVE_STATES, SERVING_STATES, RankState
from elastic_daemon.controller.operations import OperationManager
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState, Phase
from elastic_daemon.controller.status import StatusReporter

REASON_DIED_IN_FAILOVER = "its process ended while there was no supervisor"


class Failover:
    def __init__(
        self,
        core: ControllerState,
        shutdown: Shutdown,
        frontend: FrontendLifecycle,
        experts: ExpertTracker,
        capacity: CapacityManager,
        coordinator: RecoveryCoordinator,
        operations: OperationManager,
        reporter: StatusReporter,
    ) -> None:
        self._core = core
        self._shutdown = shutdown
        self._frontend = frontend
        self._experts = experts
        self._capacity = capacity
        self._coordinator = coordinator
        self._operations = operations
        self._reporter = reporter
        self._last_key: tuple[Any, ...] = ()  # that the legacy was last made from
        self._snapshot: p.ControllerSnapshot | None = None  # the last one

    # What is left.

    def save_if_changed(self) -> tuple[p.SaveSnapshot, ...]:
        """The legacy, if it is another than the last one."""
        if (state := self._snapshot_key()) == self._last_key:
            return ()
        self._last_key, before, self._snapshot = state, self._snapshot, self._build_snapshot()
        return () if self._snapshot == before else (p.SaveSnapshot(self._snapshot),)

    def _snapshot_key(self) -> tuple[Any, ...]:
        """All that the legacy depends on, cheap to compare: this is looked at after every event."""
        capacity, orders = self._capacity, self._operations
        return (
            self._core.ranks.revision,
            capacity.gpus.is_known,
            capacity.automation_enabled,
            capacity.left_out.copy(),
            orders.committed_wanted,
            orders.committed_start_requests,
            self._reporter.has_served,
            self._shutdown.deadline,
            self._core.admission_closed,
            self._shutdown.exit_result,
            # Not who of them is done: all would wait while the legacy is made once for each.
            (self._core.phase is Phase.REGROUPING, bool(self._coordinator.loading_until)),
            self._experts.expert_load,
            capacity.last_start_s,
            self._coordinator.last_connect_s,
        )

    def _build_snapshot(self) -> p.ControllerSnapshot:
        core, capacity, gpus = self._core, self._capacity, self._capacity.gpus
        wanted = self._operations.committed_wanted
        alive = core.ranks.in_states(*ALIVE_STATES)
        there = {row.rank for row in alive}
        missing = wanted - there
        return p.ControllerSnapshot(
            epoch=core.epoch,
            incarnation=core.ranks.last_incarnation,
            ranks=tuple(
                p.RankSnapshot(
                    row.rank,
                    row.incarnation,
                    row.starts,
                    gpus.reported_gpus(row.rank),
                    row.state is not RankState.STARTING,
                    self._experts.layouts.get(row.rank),
                    newcomer=row.state not in SERVING_STATES,
                    began=row.since if row.state is RankState.STARTING else None,
                )
                for row in alive
            ),
            absent={row.rank: row.reason or row.state.value for row in core.ranks if row.rank in missing},
            wanted=tuple(sorted(wanted)),
            left_out={rank: why for rank, why in capacity.left_out.items() if rank not in there},  # else it drains
            ordered=tuple(sorted(self._operations.committed_start_requests)),
            automatic=capacity.automation_enabled,
            layers=self._experts.layers,
            gpus=gpus.default_gpus,
            served=self._reporter.has_served,
            stop_by=self._shutdown.deadline,
            ended=self._shutdown.exit_result,
            loading=tuple(self._coordinator.loading_until),
            closed=core.admission_closed,
            tokens=self._experts.expert_load,
            start_s=capacity.last_start_s,
            connect_s=self._coordinator.last_connect_s,
            places={rank: places for rank in sorted(missing) if (places := gpus.reported_gpus(rank))},
        )

    # What is taken over.

    def restore(
        self,
        snapshot: p.ControllerSnapshot,
        live_ranks: Collection[p.Identity],
        frontend: FrontendState,
        host_copies: Collection[tuple[int, int]],
    ) -> None:
        core, capacity, ranks = self._core, self._capacity, self._core.ranks
        ranks.restore_counters(snapshot.epoch, snapshot.incarnation)
        if snapshot.ended is not None:
            return self._shutdown.exit(*snapshot.ended)
        if snapshot.closed and snapshot.stop_by is not None:
            self._shutdown.close_admission(snapshot.stop_by)
        alive = [one for one in snapshot.ranks if (one.rank, one.incarnation) in live_ranks]
        self._experts.layers = snapshot.layers
        self._experts.expert_load = snapshot.tokens
        self._experts.host_copies = set(host_copies)
        self._reporter.has_served = snapshot.served
        self._coordinator.last_connect_s = snapshot.connect_s
        capacity.last_start_s = snapshot.start_s
        capacity.automation_enabled = snapshot.automatic
        capacity.left_out = dict(snapshot.left_out)
        capacity.gpus.restore({one.rank: one.gpus for one in alive}, snapshot.gpus)
        for rank, why in snapshot.absent.items():
            ranks.add_unstarted(rank, core.now, why)
        had_group = snapshot.epoch > 0  # else it still started: ranks say again that they are ready
        for one in alive:
            self._restore_rank(one, ready=one.ready and had_group)
        self._operations.restore_wanted(snapshot.wanted)
        capacity.start_requested = set(snapshot.ordered) & capacity.wanted
        missing = capacity.wanted - {one.rank for one in alive}
        dead = [one for one in snapshot.ranks if one.rank in missing]
        places = snapshot.places | {one.rank: one.gpus for one in dead}
        for rank in missing:
            capacity.gpus.reserve(rank, places.get(rank, ()))
        for one in dead:
            self._restore_rank(one, ready=one.ready and had_group)
        self._frontend.restore(frontend)
        gone = dict.fromkeys((one.rank for one in dead), REASON_DIED_IN_FAILOVER)
        if had_group:
            newcomers = {one.rank for one in snapshot.ranks if one.newcomer}
            self._coordinator.restore(gone, newcomers, snapshot.loading, snapshot.served)
        else:
            core.deadlines.arm(Deadline.START, core.now + core.policy.start_timeout_s)
            self._coordinator.exclude_ranks(gone)
            core.publish()
        if snapshot.stop_by is not None:
            self._shutdown.request(max(snapshot.stop_by - core.now, 0.0), None, self._frontend.is_ready)

    def _restore_rank(self, saved: p.RankSnapshot, *, ready: bool) -> None:
        core = self._core
        # One that only has to say again that it is ready must not make a start look short.
        began = core.now - self._capacity.last_start_s if saved.began is None else saved.began
        core.ranks.restore_rank(saved.rank, saved.incarnation, saved.starts, began)
        if ready:
            core.ranks.transition(saved.rank, RankState.STANDBY, core.now)
            self._experts.layouts[saved.rank] = saved.layout
        else:
            core.deadlines.arm(Deadline.RANK_START, core.now + core.policy.start_timeout_s, saved.rank)
