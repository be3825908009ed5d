"""Which GPUs may be used, and which rank is on which. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain

from elastic_daemon.controller.protocol import GpuSeen

REASON_NOT_LISTED = "the driver does not list it"
REASON_NOT_REPORTED = "the watchdog has not reported it yet"

BARRED_RETRY_S, MAX_BARRED_RETRY_S = 10.0, 300.0
"""Between two attempts on a GPU that is barred, where nothing can be served without it: doubling, up to the longest."""


NODE_SEPARATOR = "@"
"""Comes between the name of a GPU on another host and the name of that host."""


def gpu_node(gpu: str) -> str:
    """The host that a GPU is on; empty: the first one."""
    return gpu.rpartition(NODE_SEPARATOR)[2] if NODE_SEPARATOR in gpu else ""


@dataclass(frozen=True)
class _GpuHealth:
    """`healthy_since`: without anything against it, None: not now."""

    healthy_since: float | None
    reason: str = ""


class GpuPool:
    """Where GPUs are not known every rank may start, and is on none that has a name, until it says which.

    A rank of several processes has a GPU for each, all of one host: the first is that of its engine core.
    """

    def __init__(
        self,
        uuids: Iterable[str] | None,
        ranks_per_gpu: int,
        probation_s: float,
        barred: Mapping[str, str] | None = None,
        shards: int = 1,
        tp_sizes: tuple[int, ...] = (),
    ) -> None:
        """`uuids`: in the order of ranks, None: not known; those of a start are used at once, later ones after
        `probation_s`. `ranks_per_gpu`: processes that share one, and `shards`: those of a rank. `barred`: in an earlier
        life, and why. `widths`: over so many GPUs a rank that is alone can be split, the most first."""
        self._default_gpus = tuple(uuids or ())
        self._gpus = dict.fromkeys(self._default_gpus, _GpuHealth(float("-inf")))
        self._known = uuids is not None
        self._ranks_per_gpu = ranks_per_gpu  # of each GPU
        self._shards = shards
        self._tp_sizes = tp_sizes or (shards,)
        self._insufficient_sets: set[tuple[str, ...]] = set()
        self._probation_s = probation_s
        self._barred = dict(barred or {})
        self._barred_retries: dict[
            str, tuple[int, float]
        ] = {}  # of barred ones: how often tried again, and not before when
        self._inherited: set[str] = set()  # in use when this pool took over, and not seen since
        self._avoided: dict[int, tuple[str, ...]] = {}  # by rank: those on which it kept failing, the latest last
        self._assignments: dict[int, tuple[str, ...]] = {}
        self._unlocated: set[int] = set()  # started while nothing was known, and nobody has said where they are
        self._pending_report: tuple[tuple[GpuSeen, ...], float] | None = (
            None  # while nothing is known: the latest list, when
        )

    def restore(self, assignments: Mapping[int, tuple[str, ...]], default_gpus: Iterable[str] | None) -> None:
        """Go on after an earlier pool, with the ranks that live, where they are (nowhere: nobody has said).

        `homes`: of the earlier pool, None: not known. What was against a GPU is forgotten, so that none is used before
        it is seen again; those with a rank need no probation then.
        """
        self._assignments = {rank: uuids for rank, uuids in assignments.items() if uuids}
        if default_gpus is not None:
            self._known, self._default_gpus = True, tuple(default_gpus)
        if not self._known:
            self._unlocated = assignments.keys() - self._assignments.keys()
            return
        self._inherited = self._in_use()
        self._gpus = dict.fromkeys(
            (*self._default_gpus, *chain(*self._assignments.values())), _GpuHealth(None, REASON_NOT_REPORTED)
        )

    def reserve(self, rank: int, uuids: tuple[str, ...]) -> None:
        """After `inherit`: a rank without a process had these. It comes back there, and no other takes them."""
        if self._known and uuids:
            self._assignments[rank] = uuids
            for uuid in uuids:
                self._gpus.setdefault(uuid, _GpuHealth(None, REASON_NOT_REPORTED))

    def set_probation(self, probation_s: float) -> None:
        """From now on a GPU must be healthy this long before it is used."""
        self._probation_s = probation_s

    @property
    def is_known(self) -> bool:
        return self._known

    @property
    def shortage_reason(self) -> str:
        """Why a rank finds no place, where nothing is wrong with any GPU."""
        return "none is left" if self._shards == 1 else f"no host has {self._shards} left"

    @property
    def default_gpus(self) -> tuple[str, ...] | None:
        """By index, for the next pool; None: not known."""
        return self._default_gpus if self._known else None

    def reported_gpus(self, rank: int) -> tuple[str, ...]:
        """Where its processes are, as far as anybody has said: for the next pool."""
        return () if rank in self._unlocated else self._assignments.get(rank, ())

    def assigned(self, rank: int) -> tuple[str, ...]:
        """Its GPUs, none where they are not known."""
        return self._assignments.get(rank, ()) if self._known else ()

    def rank_node(self, rank: int) -> str:
        """As `gpu_node`."""
        return gpu_node(next(iter(self._assignments.get(rank, ())), ""))

    def nodes_by_rank(self, ranks: Iterable[int]) -> dict[int, str] | None:
        """Where ranks are on several hosts, that of each: copies of an expert are not to be all on one of them."""
        hosts = {rank: self.rank_node(rank) for rank in ranks}
        return hosts if len({*hosts.values()}) > 1 else None

    def update(self, gpus: Iterable[GpuSeen], now: float) -> None:
        """What the watchdog knows: all GPUs there are."""
        if not self._known:
            self._pending_report = tuple(gpus), now
            return self._adopt_pending_report()
        seen = {gpu.uuid: gpu for gpu in gpus}
        for uuid in self._gpus.keys() - seen.keys():
            self._mark_unhealthy(uuid, REASON_NOT_LISTED)
        for uuid, gpu in seen.items():
            known = self._gpus.get(uuid, _GpuHealth(None))
            if not gpu.fit:
                self._gpus[uuid] = replace(known, healthy_since=None, reason=gpu.reason)
            elif known.healthy_since is None:
                since = float("-inf") if uuid in self._inherited else now
                self._gpus[uuid] = replace(known, healthy_since=since, reason="")
        self._inherited.clear()

    def set_rank_gpu(self, rank: int, uuid: str) -> None:
        """Where a rank is that was started while GPUs were not known, as it says itself."""
        if not self._known and self._shards == 1:  # the other processes of a rank do not say it
            self._unlocated.discard(rank)
            self._assignments[rank] = (uuid,)
            self._adopt_pending_report()

    def mark_unhealthy(self, uuid: str, reason: str) -> None:
        """A verdict takes it out of service, until the watchdog finds it fit."""
        if uuid in self._gpus:
            self._mark_unhealthy(uuid, reason)

    def mark_barred(self, uuid: str, reason: str, now: float) -> None:
        """Ranks keep failing on it: not to be used until `release`, whether it is there or not."""
        self._barred[uuid] = reason
        self._barred_retries.setdefault(uuid, (0, now + BARRED_RETRY_S))

    @property
    def barred(self) -> Mapping[str, str]:
        """Those that are barred, whether they are there or not, and why."""
        return self._barred

    @property
    def barred_reasons(self) -> tuple[str, ...]:
        """For people: why GPUs of this host are barred."""
        return tuple(f"{uuid}: {self._describe_barred(uuid)}" for uuid in self._gpus if uuid in self._barred)

    def has_barred_gpu(self, rank: int) -> bool:
        """Whether a GPU of this rank is barred."""
        return not self._barred.keys().isdisjoint(self._assignments.get(rank, ()))

    def release(self, uuid: str) -> bool:
        """Whether it was barred."""
        self._barred_retries.pop(uuid, None)
        return self._barred.pop(uuid, None) is not None

    def prefer_other_gpus(self, rank: int) -> None:
        """It has failed too often where it is, for whatever reason: from now on other GPUs go first."""
        had = self._assignments.get(rank, ())
        self._avoided[rank] = (*self._avoided_except(rank, had), *had)

    def has_alternative(self, rank: int, now: float) -> bool:
        """Whether it would be started elsewhere than it was."""
        return not set(self._choose(rank, self._usable(now), self._shards)).issubset(self._assignments.get(rank, ()))

    def assign(
        self, rank: int, now: float, *, allow_barred: bool = False, allow_smaller_tp: bool = False
    ) -> tuple[str, ...]:
        """Put a rank on the GPUs it had, else on its home, else on any that can be used; empty: there are too few.

        `allow_barred`: nothing can be served without this rank. Then a barred one is better than none, now and then.
        `alone`: it never has peers, which would have to be split as it is. Then fewer GPUs are better than none.
        """
        if not self._known:
            self._unlocated.discard(rank)  # the process that it had is gone
            self._adopt_pending_report()
        if not self._known:
            self._unlocated.add(rank)
            return ()
        usable = self._usable(now)
        widths = self._tp_sizes_to_try(usable) if allow_smaller_tp else [self._shards]
        uuids = next(filter(None, (self._choose(rank, usable, width) for width in widths)), ())
        if (
            not uuids
            and allow_barred
            and (uuids := self._choose(rank, (*usable, *self._retryable_barred(now)), self._shards))
        ):
            for uuid in self._barred.keys() & set(uuids):
                tries = self._barred_retries.get(uuid, (0, 0.0))[0] + 1
                self._barred_retries[uuid] = (
                    tries,
                    now + min(BARRED_RETRY_S * 2.0 ** min(tries, 16), MAX_BARRED_RETRY_S),
                )
        if uuids:
            self._assignments[rank] = uuids
            self._avoided[rank] = self._avoided_except(rank, uuids)
        return uuids

    def _tp_sizes_to_try(self, usable: Iterable[str]) -> list[int]:
        """A start that failed says nothing if one of its GPUs failed too. The model can be split by each divisor of the
        usual width, so that such a start lacked memory, and fewer GPUs have less."""
        self._insufficient_sets = set(filter(set(usable).issuperset, self._insufficient_sets))
        failed = set(map(len, self._insufficient_sets))
        too_small = max((width for width in failed if self._shards % width == 0), default=0)
        return [width for width in self._tp_sizes if width > too_small and width not in failed]

    def num_missing(self, rank: int) -> int:
        """How many GPUs fewer it has than it was meant to have."""
        return self._shards - len(self._assignments[rank]) if self._known and rank in self._assignments else 0

    def mark_insufficient(self, rank: int) -> None:
        """A rank that is alone has said that it cannot start on the GPUs that were left."""
        self._insufficient_sets.add(self._assignments[rank])

    def can_assign_full_tp(self, rank: int, now: float) -> bool:
        """Whether it would get all that it was meant to have."""
        return bool(self._choose(rank, self._usable(now), self._shards))

    def unassign(self, rank: int) -> None:
        """The rank has left for good: its GPU is free."""
        self._assignments.pop(rank, None)
        self._unlocated.discard(rank)
        self._avoided.pop(rank, None)

    def count_assignable(self, ranks: Collection[int]) -> int:
        """How many of these ranks could be placed, now, or once a probation is over or a GPU was seen again."""
        used = self._process_counts(ranks)
        seats: Counter[str] = Counter()
        for uuid, gpu in self._gpus.items():
            if uuid not in self._barred and (gpu.healthy_since is not None or gpu.reason == REASON_NOT_REPORTED):
                seats[gpu_node(uuid)] += max(0, self._ranks_per_gpu - used[uuid])
        return min(len(ranks), sum(free // self._shards for free in seats.values()))

    def check_capacity(self, ranks: Collection[int]) -> str | None:
        """Why these ranks cannot all be placed, if that is so."""
        if (room := self.count_assignable(ranks)) == len(ranks):
            return None
        need, them = ("a GPU", "one") if self._shards == 1 else (f"{self._shards} GPUs of one host each", "them")
        why = "".join(f"; {trouble}" for trouble in self.unusable_reasons)
        return f"{len(ranks)} more ranks need {need}, and {room} can have {them}{why}"

    def is_usable(self, uuid: str, now: float) -> bool:
        gpu = self._gpus.get(uuid)
        if gpu is None or uuid in self._barred or gpu.healthy_since is None:
            return False
        return now >= gpu.healthy_since + self._probation_s

    def unusable_reason(self, uuid: str) -> str:
        """What is wrong with a GPU; empty when nothing is."""
        gpu = self._gpus.get(uuid, _GpuHealth(None, REASON_NOT_LISTED))
        if uuid in self._barred:
            return self._describe_barred(uuid)
        return "" if gpu.healthy_since is not None else gpu.reason

    @property
    def unusable_reasons(self) -> tuple[str, ...]:
        """What keeps GPUs from being used."""
        return tuple(f"{uuid}: {why}" for uuid in self._gpus if (why := self.unusable_reason(uuid)))

    def next_usable_at(self, now: float, *, allow_barred: bool = False) -> float | None:
        """When the next probation is over; `allow_barred`: or a barred one may be tried again."""
        ends = [gpu.healthy_since + self._probation_s for gpu in self._gpus.values() if gpu.healthy_since is not None]
        if allow_barred:
            ends += [self._barred_retries.get(uuid, (0, 0.0))[1] for uuid in self._barred if self._is_healthy(uuid)]
        return min((end for end in ends if end > now), default=None)

    def _choose(self, rank: int, candidates: Collection[str], count: int) -> tuple[str, ...]:
        """The best of these with room for `count` processes of a rank, all of one host; empty: there are too few."""
        first = rank * self._shards
        home = self._default_gpus[first // self._ranks_per_gpu : (first + self._shards - 1) // self._ranks_per_gpu + 1]
        had = self._assignments.get(rank, ())
        # Ranks that fail together would else trade places. Its own come last, in turns.
        left_by_any = set(chain(*self._avoided.values())).difference(had)
        turns = {uuid: turn for turn, uuid in enumerate(self._avoided.get(rank, ()), start=1)}
        order = sorted((*had, *home, *self._gpus), key=lambda uuid: (turns.get(uuid, 0), uuid in left_by_any))
        used = self._process_counts({rank})
        free = {uuid: room for uuid in order if uuid in candidates and (room := self._ranks_per_gpu - used[uuid]) > 0}
        for host in dict.fromkeys(map(gpu_node, free)):
            seats = [uuid for uuid, room in free.items() if gpu_node(uuid) == host for _ in range(room)]
            if len(seats) >= count:
                return tuple(seats[:count])
        return ()

    def _avoided_except(self, rank: int, uuids: Collection[str]) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._avoided.get(rank, ()) if uuid not in uuids)

    def _process_counts(self, ignored_ranks: Collection[int]) -> Counter[str]:
        """How many processes each GPU has, without those of some ranks."""
        return Counter(uuid for rank, uuids in self._assignments.items() if rank not in ignored_ranks for uuid in uuids)

    def _in_use(self) -> set[str]:
        return set(chain(*self._assignments.values()))

    def _usable(self, now: float) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._gpus if self.is_usable(uuid, now))

    def _retryable_barred(self, now: float) -> tuple[str, ...]:
        """Barred ones that may be tried once more."""
        due = (uuid for uuid in self._barred if now >= self._barred_retries.get(uuid, (0, 0.0))[1])
        return tuple(uuid for uuid in due if self._is_healthy(uuid))

    def _is_healthy(self, uuid: str) -> bool:
        return uuid in self._gpus and self._gpus[uuid].healthy_since is not None

    def _describe_barred(self, uuid: str) -> str:
        """Why it is barred, and the way out."""
        return f"{self._barred[uuid]} (`elastic-daemon release {uuid}` lets it be tried again)"

    def _mark_unhealthy(self, uuid: str, reason: str) -> None:
        self._gpus[uuid] = replace(self._gpus[uuid], healthy_since=None, reason=reason)

    def _adopt_pending_report(self) -> None:
        """From the first list on which every rank finds its GPU, nothing that is in use can be taken for a spare one.

        A rank that has died and is not started again keeps it from being learned; so does a part of a GPU.
        """
        if self._pending_report is None or self._unlocated:
            return
        gpus, at = self._pending_report
        in_use = self._in_use()
        if not in_use or not in_use <= {gpu.uuid for gpu in gpus}:
            return
        self._known, self._pending_report = True, None
        self._default_gpus = tuple(gpu.uuid for gpu in gpus)
        fit = {gpu.uuid: float("-inf") if gpu.uuid in in_use else at for gpu in gpus if gpu.fit}
        self._gpus = {gpu.uuid: _GpuHealth(fit.get(gpu.uuid), "" if gpu.fit else gpu.reason) for gpu in gpus}
