"""The GPU pool: which GPUs are usable, and which ranks are assigned to them."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain

from elastic_daemon.controller.policy import exponential_backoff
from elastic_daemon.controller.protocol import GpuSeen, VerdictKind

REASON_NOT_LISTED = "the driver does not list it"

REASON_CORRUPT_DATA, REASON_WRONG_ARITHMETIC = "has corrupted data repeatedly", "has computed wrong results repeatedly"
"""GPUs that are barred for these reasons pass every start, so only an operator releases them. The first kind is still
used if nothing can be served without it. The reasons are stored in the state directory, and must not change."""

BARRED_RETRY_S, MAX_BARRED_RETRY_S = 10.0, 300.0
"""The first and the longest delay between attempts on a barred GPU, if nothing can be served without it."""

NODE_SEPARATOR = "@"
"""A GPU on a worker node is named UUID@NODE."""

HEAD_NODE = ""
"""The name of the node that runs the controller."""


def gpu_name(uuid: str, node: str) -> str:
    return f"{uuid}{NODE_SEPARATOR}{node}" if node else uuid


def node_of(gpus: Iterable[str]) -> str:
    """Return the node of a rank that runs on `gpus`. A rank without any runs on the head node."""
    return gpu_node(next(iter(gpus), HEAD_NODE))


def gpu_node(gpu: str) -> str:
    """Return the name of a GPU's node, which is empty for the head node."""
    return gpu.rpartition(NODE_SEPARATOR)[2] if NODE_SEPARATOR in gpu else ""


def gpu_uuid(gpu: str) -> str:
    return gpu.partition(NODE_SEPARATOR)[0]


def count_ranks(gpus: int, ranks_per_gpu: int, shards: int, limit: int | None) -> int:
    """Return how many ranks a node can run."""
    fitting = gpus * ranks_per_gpu // shards
    return fitting if limit is None else min(fitting, limit)


@dataclass(frozen=True)
class _GpuHealth:
    healthy_since: float | None  # None if it is unhealthy
    reason: str = ""


_NOT_REPORTED = _GpuHealth(None, "the watchdog has not reported it yet")


class GpuPool:
    """Assigns GPUs to ranks. A rank gets one GPU per TP shard, all on one node; the first runs its engine core.

    If the GPUs could not be listed at startup, ranks start without an assignment. The pool then learns the GPUs from
    the reports of the ranks and the watchdog.
    """

    def __init__(
        self,
        uuids: Iterable[str] | None,
        ranks_per_gpu: int,
        probation_s: float,
        barred: Mapping[str, str] | None = None,
        shards: int = 1,
        tp_sizes: tuple[int, ...] = (),
        rank_limits: Mapping[str, int | None] | None = None,
    ) -> None:
        """Create a pool from the GPUs listed at startup.

        Args:
            uuids: The GPUs in rank order, or None if unknown. Only GPUs that appear later need `probation_s`.
            ranks_per_gpu: The number of processes that may share a GPU.
            barred: The GPUs that were barred before the daemon started, with the reasons.
            shards: The TP size.
            tp_sizes: The TP sizes that a single-rank deployment can use, largest first.
            rank_limits: The most ranks that each node may run. Its other GPUs only replace failed ones.
        """
        self._rank_limits = dict(rank_limits or {})
        self.is_known = uuids is not None
        self.barred = dict(barred or {})  # with the reasons; may include missing GPUs
        self._default_gpus = tuple(uuids or ())
        self.worker_nodes = set(map(gpu_node, self._default_gpus)) - {""}  # those with a GPU in the last list
        self.leaving_nodes: set[str] = set()  # no rank may start on these
        self._gpus = dict.fromkeys(self._default_gpus, _GpuHealth(float("-inf")))
        self._ranks_per_gpu = ranks_per_gpu
        self._shards = shards
        self._tp_sizes = tp_sizes or (shards,)
        self._probation_s = probation_s
        self._assignments: dict[int, tuple[str, ...]] = {}
        self._avoided: dict[int, tuple[str, ...]] = {}  # by rank: the GPUs on which it kept failing, oldest first
        self._insufficient_sets: set[tuple[str, ...]] = set()  # reduced GPU sets on which a start failed
        self._barred_retries: dict[str, tuple[int, float]] = {}  # by GPU: retries so far, and the time of the next
        self.suspects: dict[str, str] = {}  # with the reasons; the last choice of any rank
        self.needs_reboot: dict[str, str] = {}  # by node, with the reasons
        self._replaced: set[str] = set()  # the watchdog lists a missing GPU until another has taken its place
        self._inherited: set[str] = set()  # in use at a supervisor failover, and not reported since
        self._unlocated: set[int] = set()  # ranks that started without an assignment, and have not reported a GPU
        self._pending_report: tuple[tuple[GpuSeen, ...], float] | None = None  # the last list and its time, if unknown

    def restore(self, assignments: Mapping[int, tuple[str, ...]], default_gpus: Iterable[str] | None) -> None:
        """Restore the live ranks' assignments after a supervisor failover.

        GPU health is not saved, so no GPU is usable until the watchdog reports it. Those in use then skip probation.
        """
        self._assignments = {rank: uuids for rank, uuids in assignments.items() if uuids}
        if default_gpus is not None:
            self.is_known, self._default_gpus = True, tuple(default_gpus)
        if not self.is_known:
            self._unlocated = assignments.keys() - self._assignments.keys()
            return
        self._inherited = self._in_use()
        self._gpus = dict.fromkeys(chain(self._default_gpus, *self._assignments.values()), _NOT_REPORTED)

    def reserve(self, rank: int, uuids: tuple[str, ...]) -> None:
        """Reserve the previous GPUs of a rank without a process. Call this after `restore`."""
        if self.is_known and uuids:
            self._assignments[rank] = uuids
            for uuid in uuids:
                self._gpus.setdefault(uuid, _NOT_REPORTED)

    def set_worker_limits(self, limits: Iterable[tuple[str, int | None]]) -> None:
        self._rank_limits = {HEAD_NODE: self._rank_limits.get(HEAD_NODE), **dict(limits)}

    def set_probation(self, probation_s: float) -> None:
        self._probation_s = probation_s

    @property
    def gpus_per_rank(self) -> float:
        return self._shards / self._ranks_per_gpu

    @property
    def shortage_reason(self) -> str:
        """The reason why a rank gets no GPU although all are healthy."""
        return "none is free" if self._shards == 1 else f"no node has {self._shards} free GPUs"

    @property
    def default_gpus(self) -> tuple[str, ...] | None:
        """The GPUs in rank order, or None if unknown."""
        return self._default_gpus if self.is_known else None

    def reported_gpus(self, rank: int) -> tuple[str, ...]:
        """Return a rank's GPUs for the controller snapshot, even if the pool is still unknown."""
        return () if rank in self._unlocated else self._assignments.get(rank, ())

    def assigned(self, rank: int) -> tuple[str, ...]:
        """Return a rank's GPUs, or none if the pool is unknown."""
        return self._assignments.get(rank, ()) if self.is_known else ()

    def rank_node(self, rank: int) -> str:
        return node_of(self._assignments.get(rank, ()))

    def nodes_by_rank(self, ranks: Iterable[int]) -> dict[int, str] | None:
        """Return each rank's node, or None if they are all on the same one."""
        nodes = {rank: self.rank_node(rank) for rank in ranks}
        return nodes if len(set(nodes.values())) > 1 else None

    def update(self, gpus: Iterable[GpuSeen], now: float) -> None:
        """Apply the watchdog's complete GPU list."""
        gpus = tuple(gpus)
        needy = [gpu for gpu in reversed(gpus) if gpu.needs_reboot]
        self.needs_reboot = {gpu_node(gpu.uuid): f"{gpu_uuid(gpu.uuid)}: {gpu.reason}" for gpu in needy}
        if not self.is_known:
            self._pending_report = gpus, now
            return self._adopt_pending_report()
        listed = {gpu.uuid: gpu for gpu in gpus}
        self.worker_nodes = set(map(gpu_node, listed)) - {""}
        self.suspects = {uuid: gpu.reason for uuid, gpu in listed.items() if gpu.verdict is VerdictKind.SUSPECT}
        self._replaced = self._gpus.keys() - listed.keys()
        for uuid in self._replaced:
            node = gpu_node(uuid)
            if node and (node not in self.worker_nodes or self._gpus[uuid] == _NOT_REPORTED):
                del self._gpus[uuid]  # the next agent with this name may have other GPUs
            else:
                self.mark_unhealthy(uuid, REASON_NOT_LISTED)
        for uuid, gpu in listed.items():
            if not gpu.fit:
                self._gpus[uuid] = _GpuHealth(None, gpu.reason)
            elif not self._is_healthy(uuid):
                self._gpus[uuid] = _GpuHealth(float("-inf") if uuid in self._inherited else now)
        self._inherited.clear()

    def set_rank_gpu(self, rank: int, uuid: str) -> None:
        """Record the GPU that a rank reports, if the pool is still unknown."""
        if not self.is_known and self._shards == 1:  # TP workers do not report their GPUs
            self._unlocated.discard(rank)
            self._assignments[rank] = (uuid,)
            self._adopt_pending_report()

    def mark_unhealthy(self, uuid: str, reason: str) -> None:
        """Take a GPU out of service until the watchdog reports it as fit."""
        if uuid in self._gpus:
            self._gpus[uuid] = _GpuHealth(None, reason)

    def mark_barred(self, uuid: str, reason: str, now: float) -> None:
        """Take a GPU out of service until `release`, even if it disappears and returns."""
        if not self.is_corrupt(uuid):
            self.barred[uuid] = reason
        self._barred_retries.setdefault(uuid, (0, now + BARRED_RETRY_S))

    def mark_corrupt(self, uuid: str, reason: str) -> bool:
        """Bar a GPU for corruption, without a delay before a retry. Return False if that changes nothing."""
        if self.barred.get(uuid) in (reason, REASON_WRONG_ARITHMETIC):
            return False
        self.barred[uuid] = reason
        return True

    def follow_corrupt_gpus(self, listed: Collection[str]) -> bool:
        """Keep a corrupt GPU barred when its node returns under another name, as a pod does. Return True if one has."""
        # Only real GPUs have unique ids.
        names = {gpu_uuid(gpu): gpu for gpu in listed if gpu.startswith(("GPU-", "MIG-"))}
        renamed = [gpu for gpu in self.corrupt_gpus if gpu not in listed and gpu_uuid(gpu) in names]
        for gpu in renamed:
            self.mark_corrupt(names[gpu_uuid(gpu)], self.barred.pop(gpu))
        return bool(renamed)

    def is_corrupt(self, uuid: str) -> bool:
        return self.barred.get(uuid) in (REASON_CORRUPT_DATA, REASON_WRONG_ARITHMETIC)

    @property
    def corrupt_gpus(self) -> dict[str, str]:
        return {uuid: reason for uuid, reason in self.barred.items() if self.is_corrupt(uuid)}

    def reset_retries(self, uuid: str) -> None:
        self._barred_retries.pop(uuid, None)

    @property
    def barred_reasons(self) -> tuple[str, ...]:
        return tuple(f"{uuid}: {self.unusable_reason(uuid)}" for uuid in self._gpus if uuid in self.barred)

    def has_barred_gpu(self, rank: int) -> bool:
        return not self.barred.keys().isdisjoint(self._assignments.get(rank, ()))

    def release(self, uuid: str) -> bool:
        """Allow a GPU to be used again. Return True if it was barred."""
        self.reset_retries(uuid)
        return self.barred.pop(uuid, None) is not None

    def prefer_other_gpus(self, rank: int) -> None:
        """Make the rank's current GPUs its last choice, because it keeps failing on them."""
        current = self._assignments.get(rank, ())
        self._avoided[rank] = (*self._avoided_except(rank, current), *current)

    def prefer_other_nodes(self, rank: int) -> None:
        """Make all GPUs of the rank's node its last choice, because the cause of its failure is the node's."""
        on_node = tuple(uuid for uuid in self._gpus if gpu_node(uuid) == self.rank_node(rank))
        self._avoided[rank] = (*self._avoided_except(rank, on_node), *on_node)

    def has_alternative(self, rank: int, now: float) -> bool:
        """Return True if the rank's next start would use other GPUs."""
        return not set(self._choose(rank, self._usable(now), self._shards)).issubset(self._assignments.get(rank, ()))

    def assign(
        self, rank: int, now: float, *, allow_barred: bool = False, allow_smaller_tp: bool = False
    ) -> tuple[str, ...]:
        """Assign GPUs to a rank and return them, or none if too few are usable.

        With `allow_barred`, barred GPUs are retried occasionally as a last resort. With `allow_smaller_tp`, the rank
        may get fewer GPUs, which is only valid if it never has peers.
        """
        if not self.is_known:
            self._unlocated.discard(rank)  # its previous process is gone
            self._adopt_pending_report()
        if not self.is_known:
            self._unlocated.add(rank)
            return ()
        usable = self._usable(now)
        tp_sizes = self._tp_sizes_to_try(usable) if allow_smaller_tp else [self._shards]
        uuids = next(filter(None, (self._choose(rank, usable, size) for size in tp_sizes)), ())
        if not uuids and allow_barred:
            retryable = [uuid for uuid, at in self._barred_retry_times().items() if now >= at]
            uuids = self._choose(rank, (*usable, *retryable), self._shards)
            for uuid in self.barred.keys() & set(uuids):
                tries = self._barred_retries.get(uuid, (0, 0.0))[0] + 1
                self._barred_retries[uuid] = tries, now + exponential_backoff(BARRED_RETRY_S, tries, MAX_BARRED_RETRY_S)
        if uuids:
            self._assignments[rank] = uuids
            self._avoided[rank] = self._avoided_except(rank, uuids)
        return uuids

    def _tp_sizes_to_try(self, usable: Iterable[str]) -> list[int]:
        """Return the TP sizes that failed starts have not ruled out.

        A failure does not count if one of its GPUs has failed as well. Every divisor of the configured size is valid
        for the model, so a failure at such a size means too little memory, and rules out smaller sizes too.
        """
        self._insufficient_sets = set(filter(set(usable).issuperset, self._insufficient_sets))
        failed = set(map(len, self._insufficient_sets))
        too_small = max((size for size in failed if self._shards % size == 0), default=0)
        return [size for size in self._tp_sizes if size > too_small and size not in failed]

    def num_missing(self, rank: int) -> int:
        """Return how many GPUs the rank lacks for the configured TP size."""
        return self._shards - len(self._assignments[rank]) if self.is_known and rank in self._assignments else 0

    def mark_insufficient(self, rank: int) -> None:
        """Record that the rank cannot start on its reduced set of GPUs."""
        self._insufficient_sets.add(self._assignments[rank])

    def can_assign_full_tp(self, rank: int, now: float) -> bool:
        return bool(self._choose(rank, self._usable(now), self._shards))

    def unassign(self, rank: int) -> None:
        """Free the GPUs of a rank that has left permanently."""
        self._assignments.pop(rank, None)
        self._unlocated.discard(rank)
        self._avoided.pop(rank, None)

    def count_assignable(self, ranks: Collection[int]) -> int:
        """Return how many of the ranks could get GPUs, counting GPUs that are on probation or not yet reported."""
        return min(len(ranks), sum(self.capacity_by_node(ranks).values()))

    def capacity_by_node(self, ranks: Collection[int] | None = None) -> dict[str, int]:
        """Return how many of the ranks, by default of all, each node can hold. GPUs count as in `count_assignable`."""
        uuids = {uuid for uuid in self._gpus if not self._is_lost(uuid) and not self._is_leaving(uuid)}
        return self._count_free(uuids, self._assignments.keys() if ranks is None else ranks)

    def count_free_elsewhere(self, node: str, now: float) -> int:
        """Return how many more ranks could start on the other nodes right now."""
        return sum(count for other, count in self._count_free(set(self._usable(now)), ()).items() if other != node)

    def count_spare(self, returning: Iterable[int], now: float) -> int:
        """Return how many new ranks could start right now, after those of `returning` that need other GPUs."""
        usable = set(self._usable(now))
        displaced = sum(not self.assigned(rank) or not usable.issuperset(self.assigned(rank)) for rank in returning)
        return max(sum(self._count_free(usable, ()).values()) - displaced, 0)

    def _count_free(self, uuids: Collection[str], ignored_ranks: Collection[int]) -> dict[str, int]:
        used = self._process_counts(ignored_ranks)
        free_by_node: Counter[str] = Counter()
        for uuid in self._gpus:
            free_by_node[gpu_node(uuid)] += max(0, self._ranks_per_gpu - used[uuid]) if uuid in uuids else 0
        displaced = (rank for rank, own in self._assignments.items() if not all(uuid in uuids for uuid in own))
        room = self._room_by_node({*ignored_ranks, *displaced})
        return {node: min(free // self._shards, room.get(node, free)) for node, free in free_by_node.items()}

    def _room_by_node(self, ignored_ranks: Collection[int]) -> dict[str, int]:
        """Return how many more ranks each node with a limit may run."""
        ranks = Counter(node_of(uuids) for rank, uuids in self._assignments.items() if rank not in ignored_ranks)
        return {node: max(0, limit - ranks[node]) for node, limit in self._rank_limits.items() if limit is not None}

    def describe_lost(self, serving: Iterable[int]) -> dict[str, str]:
        """Return why each barred, unfit or missing GPU is out of service, and what brings it back."""
        others = self._replaced.union(*map(self.assigned, serving))
        return {uuid: self.unusable_reason(uuid) for uuid in self._gpus if self._is_lost(uuid) and uuid not in others}

    def lost_worker_gpus(self) -> list[str]:
        """Return the barred, unfit and missing GPUs of the worker nodes that are staying."""
        nodes = self.worker_nodes - self.leaving_nodes
        return [uuid for uuid in self._gpus if self._is_lost(uuid) and gpu_node(uuid) in nodes]

    def check_capacity(self, ranks: Collection[int]) -> str | None:
        """Return an error message if the ranks cannot all get GPUs."""
        if (assignable := self.count_assignable(ranks)) == len(ranks):
            return None
        need = "a GPU each" if self._shards == 1 else f"{self._shards} GPUs each on one node"
        details = "".join(f"; {uuid}: {reason}" for uuid in self._gpus if (reason := self.unusable_reason(uuid)))
        return f"{len(ranks)} more ranks need {need}, but only {assignable} can be placed{details}"

    def is_usable(self, uuid: str, now: float) -> bool:
        gpu = self._gpus.get(uuid)
        if gpu is None or uuid in self.barred or gpu.healthy_since is None or self._is_leaving(uuid):
            return False
        return now >= gpu.healthy_since + self._probation_s

    def unusable_reason(self, uuid: str) -> str:
        """Return why a GPU is barred, leaving or unhealthy, or an empty string."""
        if uuid in self.barred:
            return f"{self.barred[uuid]} (run `elastic-daemon release {uuid}` to retry it)"
        if self._is_leaving(uuid):
            return f"node {gpu_node(uuid)} is leaving"
        return self._gpus[uuid].reason if uuid in self._gpus else REASON_NOT_LISTED

    def next_usable_at(self, now: float, *, allow_barred: bool = False) -> float | None:
        """Return when the next probation ends or, with `allow_barred`, a barred GPU may be retried."""
        times = [gpu.healthy_since + self._probation_s for gpu in self._gpus.values() if gpu.healthy_since is not None]
        if allow_barred:
            times += self._barred_retry_times().values()
        return min((at for at in times if at > now), default=None)

    def _choose(self, rank: int, candidates: Collection[str], count: int) -> tuple[str, ...]:
        """Pick GPUs on one node for `count` processes: the rank's previous GPUs, else its home GPUs, else any."""
        first, candidates = rank * self._shards, set(candidates)
        home = self._default_gpus[first // self._ranks_per_gpu : (first + self._shards - 1) // self._ranks_per_gpu + 1]
        previous = self._assignments.get(rank, ())
        # GPUs that other ranks avoid come late, or ranks that fail together would swap places. Those that this rank
        # avoids come last, in rotation.
        avoided = set(chain(*self._avoided.values())).difference(previous)
        turns = {uuid: turn for turn, uuid in enumerate(self._avoided.get(rank, ()), start=1)}
        known = (*previous, *home, *self._gpus)
        preferred = sorted(known, key=lambda uuid: (turns.get(uuid, 0), uuid in self.suspects, uuid in avoided))
        used = self._process_counts({rank})
        free = {uuid: n for uuid in preferred if uuid in candidates and (n := self._ranks_per_gpu - used[uuid]) > 0}
        room = self._room_by_node({rank})
        for node in dict.fromkeys(map(gpu_node, free)):
            available = [uuid for uuid in free if gpu_node(uuid) == node for _ in range(free[uuid])]
            if len(available) >= count and room.get(node) != 0:
                return tuple(available[:count])
        return ()

    def _avoided_except(self, rank: int, uuids: Collection[str]) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._avoided.get(rank, ()) if uuid not in uuids)

    def _process_counts(self, ignored_ranks: Collection[int]) -> Counter[str]:
        return Counter(uuid for rank, uuids in self._assignments.items() if rank not in ignored_ranks for uuid in uuids)

    def _in_use(self) -> set[str]:
        return set(chain(*self._assignments.values()))

    def _usable(self, now: float) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._gpus if self.is_usable(uuid, now))

    def _barred_retry_times(self) -> dict[str, float]:
        """Return the earliest retry time of each barred GPU that is otherwise healthy."""
        retried = (uuid for uuid, reason in self.barred.items() if reason != REASON_WRONG_ARITHMETIC)
        healthy = (uuid for uuid in retried if self._is_healthy(uuid) and not self._is_leaving(uuid))
        return {uuid: self._barred_retries.get(uuid, (0, 0.0))[1] for uuid in healthy}

    def _is_lost(self, uuid: str) -> bool:
        return uuid in self.barred or not (self._is_healthy(uuid) or self._gpus[uuid] == _NOT_REPORTED)

    def _is_leaving(self, uuid: str) -> bool:
        return gpu_node(uuid) in self.leaving_nodes

    def _is_healthy(self, uuid: str) -> bool:
        return uuid in self._gpus and self._gpus[uuid].healthy_since is not None

    def _adopt_pending_report(self) -> None:
        """Adopt the watchdog's list once it contains every rank's GPU, so that no used GPU is mistaken for a spare.

        The pool stays unknown if a rank died before reporting its GPU and is not restarted, or runs on a GPU partition.
        """
        if self._pending_report is None or self._unlocated:
            return
        gpus, at = self._pending_report
        in_use = self._in_use()
        if not in_use or not in_use <= {gpu.uuid for gpu in gpus}:
            return
        self.is_known, self._pending_report = True, None
        self._default_gpus = tuple(gpu.uuid for gpu in gpus)
        fit = {gpu.uuid: float("-inf") if gpu.uuid in in_use else at for gpu in gpus if gpu.fit}
        self._gpus = {gpu.uuid: _GpuHealth(fit.get(gpu.uuid), "" if gpu.fit else gpu.reason) for gpu in gpus}
