"""Supervisor failover: saving the controller snapshot, and restoring it in the next supervisor.

The ranks and the front end keep running. The new controller fences all ready ranks, as after any loss, and abandons
an unfinished operation.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.frontend import FrontendLifecycle, FrontendState
from elastic_daemon.controller.integrity.corruption import CorruptionHandler
from elastic_daemon.controller.membership import ALIVE_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.nodes.replacement import NodeReplacer
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.scaling.autoscaler import Autoscaler
from elastic_daemon.controller.scaling.operations import OperationManager
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState, Phase
from elastic_daemon.controller.status import StatusReporter

REASON_DIED_IN_FAILOVER = "its process exited while no supervisor was running"


@dataclass
class Failover:
    """Saves and restores the state of all components."""

    _core: ControllerState
    _shutdown: Shutdown
    _frontend: FrontendLifecycle
    _experts: ExpertTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _operations: OperationManager
    _reporter: StatusReporter
    _replacer: NodeReplacer
    _autoscaler: Autoscaler
    _corruption: CorruptionHandler
    _last_key: tuple[Any, ...] = ()
    _snapshot: p.ControllerSnapshot | None = None  # the last one saved

    def save_if_changed(self) -> tuple[p.SaveSnapshot, ...]:
        if (key := self._snapshot_key()) == self._last_key:
            return ()
        self._last_key, previous, self._snapshot = key, self._snapshot, self._build_snapshot()
        return () if self._snapshot == previous else (p.SaveSnapshot(self._snapshot),)

    def _snapshot_key(self) -> tuple[Any, ...]:
        """Return the snapshot's inputs in a form that is cheap enough to compare after every event."""
        capacity = self._capacity
        return (
            self._core.ranks.revision,
            capacity.gpus.is_known,
            capacity.automation_enabled,
            capacity.left_out.copy(),
            self._operations.committed_wanted,
            self._operations.committed_start_requests,
            self._reporter.has_served,
            self._shutdown.deadline,
            self._core.admission_closed,
            self._shutdown.exit_result,
            # Omit which ranks are loading: a snapshot for each one that finishes would delay the recovery.
            (self._core.phase is Phase.REGROUPING, bool(self._coordinator.loading_until)),
            self._experts.expert_load,
            capacity.last_start_s,
            self._coordinator.last_connect_s,
            self._replacer.evicted_for,
            self._autoscaler.snapshot(),
            self._core.cache_generation,
            self._core.weights.digest,
            self._core.steps.revision,
            capacity.incidents.incidents,
        )

    def _build_snapshot(self) -> p.ControllerSnapshot:
        core, capacity, gpus = self._core, self._capacity, self._capacity.gpus
        wanted = self._operations.committed_wanted
        alive = core.ranks.ids_in(*ALIVE_STATES)
        missing = wanted - alive
        return p.ControllerSnapshot(
            epoch=core.epoch,
            incarnation=core.ranks.last_incarnation,
            ranks=tuple(map(self._build_rank_snapshot, core.ranks.in_states(*ALIVE_STATES))),
            absent={
                record.rank: record.reason or record.state.value for record in core.ranks if record.rank in missing
            },
            wanted=tuple(sorted(wanted)),
            # A left-out rank that is still alive is being drained, and that operation would be abandoned.
            left_out={rank: reason for rank, reason in capacity.left_out.items() if rank not in alive},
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
            evicted_for=tuple(sorted(self._replacer.evicted_for)),
            autoscale=self._autoscaler.snapshot(),
            cache_generation=core.cache_generation,
            incidents=capacity.incidents.incidents,
            doubted_steps=core.steps.doubted,
            distrusted_since=core.distrusted_since,
            weights=core.weights.digest,
            shared_states=self._experts.shared_states,
            removals=core.costs.save(),
        )

    def _build_rank_snapshot(self, record: RankRecord) -> p.RankSnapshot:
        is_starting = record.state is RankState.STARTING
        return p.RankSnapshot(
            *record.identity,
            starts=record.starts,
            gpus=self._capacity.gpus.reported_gpus(record.rank),
            ready=not is_starting,
            layout=self._experts.layouts.get(record.rank),
            newcomer=record.state not in SERVING_STATES,
            began=record.since if is_starting else None,
            corruption_serial=self._corruption.serials.get(record.identity),
            checked_steps=self._core.steps.checked.get(record.identity),
            parked=record.reason if record.state is RankState.PARKED else None,
        )

    def restore(
        self,
        snapshot: p.ControllerSnapshot,
        live_ranks: Collection[p.Identity],
        frontend: FrontendState,
        host_copies: Collection[tuple[int, int]],
    ) -> None:
        core, capacity, ranks = self._core, self._capacity, self._core.ranks
        ranks.restore_counters(snapshot.epoch, snapshot.incarnation)
        core.cache_generation, capacity.incidents.incidents = snapshot.cache_generation, snapshot.incidents
        core.steps.doubted = snapshot.doubted_steps if core.policy.integrity_checks else ()
        core.distrusted_since, core.weights.digest = snapshot.distrusted_since, snapshot.weights
        self._experts.shared_states = snapshot.shared_states
        self._autoscaler.restore(snapshot.autoscale)
        core.costs.restore(snapshot.removals, core.now, core.policy)
        if snapshot.ended is not None:
            return self._shutdown.exit(*snapshot.ended)
        if snapshot.closed and snapshot.stop_by is not None:
            self._shutdown.close_admission(snapshot.stop_by)
        alive = [saved for saved in snapshot.ranks if (saved.rank, saved.incarnation) in live_ranks]
        self._experts.layers = snapshot.layers
        self._experts.expert_load = snapshot.tokens
        self._experts.set_copies("", host_copies)
        self._reporter.has_served = snapshot.served
        self._coordinator.last_connect_s = snapshot.connect_s
        self._replacer.evicted_for = frozenset(snapshot.evicted_for)
        capacity.last_start_s = snapshot.start_s
        capacity.automation_enabled = snapshot.automatic
        capacity.left_out = dict(snapshot.left_out)
        capacity.gpus.restore({saved.rank: saved.gpus for saved in alive}, snapshot.gpus)
        for rank, reason in snapshot.absent.items():
            ranks.add_unstarted(rank, core.now, reason)
        had_group = snapshot.epoch > 0  # before the first group, ranks send `RankReady` again
        for saved in alive:
            self._restore_rank(saved, ready=saved.ready and had_group)
        self._operations.restore_wanted(snapshot.wanted)
        capacity.start_requested = set(snapshot.ordered) & capacity.wanted
        missing = capacity.wanted - {saved.rank for saved in alive}
        dead = [saved for saved in snapshot.ranks if saved.rank in missing]
        reserved = snapshot.places | {saved.rank: saved.gpus for saved in dead}
        for rank in missing:
            capacity.gpus.reserve(rank, reserved.get(rank, ()))
        for saved in dead:
            self._restore_rank(saved, ready=saved.ready and had_group)
        for saved in snapshot.ranks:  # also those that are no longer wanted, and so are not restored
            if saved not in alive and saved.checked_steps is not None and had_group:
                core.steps.checked[saved.rank, saved.incarnation] = saved.checked_steps
                core.doubt_steps_of((saved.rank, saved.incarnation))
        self._frontend.restore(frontend)
        reasons = {saved.rank: REASON_DIED_IN_FAILOVER for saved in dead}
        if had_group:
            joining = {saved.rank for saved in snapshot.ranks if saved.newcomer}
            self._coordinator.restore(reasons, joining, snapshot.loading, snapshot.served)
        else:
            core.arm(Deadline.START, core.policy.start_timeout_s)
            self._coordinator.exclude_ranks(reasons)
            core.publish()
        if snapshot.stop_by is not None:
            self._shutdown.request(max(snapshot.stop_by - core.now, 0.0), None, self._frontend.is_ready)

    def _restore_rank(self, saved: p.RankSnapshot, *, ready: bool) -> None:
        core = self._core
        # Backdate a rank that only repeats its `RankReady`, or the measured start time would be too short.
        began = core.now - self._capacity.last_start_s if saved.began is None else saved.began
        core.ranks.restore_rank(saved.rank, saved.incarnation, saved.starts, began)
        if saved.corruption_serial is not None:
            self._corruption.serials[saved.rank, saved.incarnation] = saved.corruption_serial
        if ready and saved.checked_steps is not None:
            core.steps.checked[saved.rank, saved.incarnation] = saved.checked_steps
        if ready:
            core.ranks.transition(saved.rank, RankState.STANDBY, core.now)
            self._experts.layouts[saved.rank] = saved.layout
            if saved.parked is not None:
                core.ranks.transition(saved.rank, RankState.PARKED, core.now, saved.parked)
        else:
            core.arm(Deadline.RANK_START, core.policy.start_timeout_s, saved.rank)
