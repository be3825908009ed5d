"""Which GPUs may be used, and which rank is on which. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import chain

from elastic_daemon.controller.protocol import GpuSeen

NOT_THERE = "the driver does not list it"
NOT_SEEN = "the watchdog has not reported it yet"

PAROLE_S, LONGEST_PAROLE_S = 10.0, 300.0
"""Between two attempts on a GPU that is barred, where nothing can be served without it: doubling, up to the longest."""


ELSEWHERE = "@"
"""Comes between the name of a GPU on another host and the name of that host."""


def host_of(gpu: str) -> str:
    """The host that a GPU is on; empty: the first one."""
    return gpu.rpartition(ELSEWHERE)[2] if ELSEWHERE in gpu else ""


@dataclass(frozen=True)
class _Gpu:
    """`fit_since`: without anything against it, None: not now."""

    fit_since: float | None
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
        widths: tuple[int, ...] = (),
    ) -> None:
        """`uuids`: in the order of ranks, None: not known; those of a start are used at once, later ones after
        `probation_s`. `ranks_per_gpu`: processes that share one, and `shards`: those of a rank. `barred`: in an earlier
        life, and why. `widths`: over so many GPUs a rank that is alone can be split, the most first."""
        self._homes = tuple(uuids or ())
        self._gpus = dict.fromkeys(self._homes, _Gpu(float("-inf")))
        self._known = uuids is not None
        self._seats = ranks_per_gpu  # of each GPU
        self._shards = shards
        self._widths = widths or (shards,)
        self._too_few: set[tuple[str, ...]] = set()
        self._probation_s = probation_s
        self._barred = dict(barred or {})
        self._paroles: dict[str, tuple[int, float]] = {}  # of barred ones: how often tried again, and not before when
        self._inherited: set[str] = set()  # in use when this pool took over, and not seen since
        self._left: dict[int, tuple[str, ...]] = {}  # by rank: those on which it kept failing, the latest last
        self._ranks_on: dict[int, tuple[str, ...]] = {}
        self._blind: set[int] = set()  # started while nothing was known, and nobody has said where they are
        self._heard: tuple[tuple[GpuSeen, ...], float] | None = None  # while nothing is known: the latest list, when

    def inherit(self, ranks_on: Mapping[int, tuple[str, ...]], homes: Iterable[str] | None) -> None:
        """Go on after an earlier pool, with the ranks that live, where they are (nowhere: nobody has said).

        `homes`: of the earlier pool, None: not known. What was against a GPU is forgotten, so that none is used before
        it is seen again; those with a rank need no probation then.
        """
        self._ranks_on = {rank: uuids for rank, uuids in ranks_on.items() if uuids}
        if homes is not None:
            self._known, self._homes = True, tuple(homes)
        if not self._known:
            self._blind = ranks_on.keys() - self._ranks_on.keys()
            return
        self._inherited = self._in_use()
        self._gpus = dict.fromkeys((*self._homes, *chain(*self._ranks_on.values())), _Gpu(None, NOT_SEEN))

    def keep_for(self, rank: int, uuids: tuple[str, ...]) -> None:
        """After `inherit`: a rank without a process had these. It comes back there, and no other takes them."""
        if self._known and uuids:
            self._ranks_on[rank] = uuids
            for uuid in uuids:
                self._gpus.setdefault(uuid, _Gpu(None, NOT_SEEN))

    def try_out(self, probation_s: float) -> None:
        """From now on a GPU must be healthy this long before it is used."""
        self._probation_s = probation_s

    @property
    def is_known(self) -> bool:
        return self._known

    @property
    def shortage(self) -> str:
        """Why a rank finds no place, where nothing is wrong with any GPU."""
        return "none is left" if self._shards == 1 else f"no host has {self._shards} left"

    @property
    def homes(self) -> tuple[str, ...] | None:
        """By index, for the next pool; None: not known."""
        return self._homes if self._known else None

    def places_of(self, rank: int) -> tuple[str, ...]:
        """Where its processes are, as far as anybody has said: for the next pool."""
        return () if rank in self._blind else self._ranks_on.get(rank, ())

    def of(self, rank: int) -> tuple[str, ...]:
        """Its GPUs, none where they are not known."""
        return self._ranks_on.get(rank, ()) if self._known else ()

    def host(self, rank: int) -> str:
        """As `host_of`."""
        return host_of(next(iter(self._ranks_on.get(rank, ())), ""))

    def hosts_of(self, ranks: Iterable[int]) -> dict[int, str] | None:
        """Where ranks are on several hosts, that of each: copies of an expert are not to be all on one of them."""
        hosts = {rank: self.host(rank) for rank in ranks}
        return hosts if len({*hosts.values()}) > 1 else None

    def see(self, gpus: Iterable[GpuSeen], now: float) -> None:
        """What the watchdog knows: all GPUs there are."""
        if not self._known:
            self._heard = tuple(gpus), now
            return self._learn()
        seen = {gpu.uuid: gpu for gpu in gpus}
        for uuid in self._gpus.keys() - seen.keys():
            self._condemn(uuid, NOT_THERE)
        for uuid, gpu in seen.items():
            known = self._gpus.get(uuid, _Gpu(None))
            if not gpu.fit:
                self._gpus[uuid] = replace(known, fit_since=None, reason=gpu.reason)
            elif known.fit_since is None:
                since = float("-inf") if uuid in self._inherited else now
                self._gpus[uuid] = replace(known, fit_since=since, reason="")
        self._inherited.clear()

    def locate(self, rank: int, uuid: str) -> None:
        """Where a rank is that was started while GPUs were not known, as it says itself."""
        if not self._known and self._shards == 1:  # the other processes of a rank do not say it
            self._blind.discard(rank)
            self._ranks_on[rank] = (uuid,)
            self._learn()

    def condemn(self, uuid: str, reason: str) -> None:
        """A verdict takes it out of service, until the watchdog finds it fit."""
        if uuid in self._gpus:
            self._condemn(uuid, reason)

    def bar(self, uuid: str, reason: str, now: float) -> None:
        """Ranks keep failing on it: not to be used until `release`, whether it is there or not."""
        self._barred[uuid] = reason
        self._paroles.setdefault(uuid, (0, now + PAROLE_S))

    @property
    def barred(self) -> Mapping[str, str]:
        """Those that are barred, whether they are there or not, and why."""
        return self._barred

    @property
    def bars(self) -> tuple[str, ...]:
        """For people: why GPUs of this host are barred."""
        return tuple(f"{uuid}: {self._sentence(uuid)}" for uuid in self._gpus if uuid in self._barred)

    def is_barred(self, rank: int) -> bool:
        """Whether a GPU of this rank is barred."""
        return not self._barred.keys().isdisjoint(self._ranks_on.get(rank, ()))

    def release(self, uuid: str) -> bool:
        """Whether it was barred."""
        self._paroles.pop(uuid, None)
        return self._barred.pop(uuid, None) is not None

    def unsettle(self, rank: int) -> None:
        """It has failed too often where it is, for whatever reason: from now on other GPUs go first."""
        had = self._ranks_on.get(rank, ())
        self._left[rank] = (*self._left_but(rank, had), *had)

    def has_other_for(self, rank: int, now: float) -> bool:
        """Whether it would be started elsewhere than it was."""
        return not set(self._choose(rank, self._usable(now), self._shards)).issubset(self._ranks_on.get(rank, ()))

    def assign(self, rank: int, now: float, *, in_need: bool = False, alone: bool = False) -> tuple[str, ...]:
        """Put a rank on the GPUs it had, else on its home, else on any that can be used; empty: there are too few.

        `in_need`: nothing can be served without this rank. Then a barred one is better than none, now and then.
        `alone`: it never has peers, which would have to be split as it is. Then fewer GPUs are better than none.
        """
        if not self._known:
            self._blind.discard(rank)  # the process that it had is gone
            self._learn()
        if not self._known:
            self._blind.add(rank)
            return ()
        usable = self._usable(now)
        widths = self._widths_to_try(usable) if alone else [self._shards]
        uuids = next(filter(None, (self._choose(rank, usable, width) for width in widths)), ())
        if not uuids and in_need and (uuids := self._choose(rank, (*usable, *self._on_parole(now)), self._shards)):
            for uuid in self._barred.keys() & set(uuids):
                tries = self._paroles.get(uuid, (0, 0.0))[0] + 1
                self._paroles[uuid] = tries, now + min(PAROLE_S * 2.0 ** min(tries, 16), LONGEST_PAROLE_S)
        if uuids:
            self._ranks_on[rank] = uuids
            self._left[rank] = self._left_but(rank, uuids)
        return uuids

    def _widths_to_try(self, usable: Iterable[str]) -> list[int]:
        """A start that failed says nothing if one of its GPUs failed too. The model can be split by each divisor of the
        usual width, so that such a start lacked memory, and fewer GPUs have less."""
        self._too_few = set(filter(set(usable).issuperset, self._too_few))
        failed = set(map(len, self._too_few))
        too_small = max((width for width in failed if self._shards % width == 0), default=0)
        return [width for width in self._widths if width > too_small and width not in failed]

    def missing(self, rank: int) -> int:
        """How many GPUs fewer it has than it was meant to have."""
        return self._shards - len(self._ranks_on[rank]) if self._known and rank in self._ranks_on else 0

    def has_too_few(self, rank: int) -> None:
        """A rank that is alone has said that it cannot start on the GPUs that were left."""
        self._too_few.add(self._ranks_on[rank])

    def has_all_for(self, rank: int, now: float) -> bool:
        """Whether it would get all that it was meant to have."""
        return bool(self._choose(rank, self._usable(now), self._shards))

    def forget(self, rank: int) -> None:
        """The rank has left for good: its GPU is free."""
        self._ranks_on.pop(rank, None)
        self._blind.discard(rank)
        self._left.pop(rank, None)

    def room_for(self, ranks: Collection[int]) -> int:
        """How many of these ranks could be placed, now, or once a probation is over or a GPU was seen again."""
        used = self._used(ranks)
        seats: Counter[str] = Counter()
        for uuid, gpu in self._gpus.items():
            if uuid not in self._barred and (gpu.fit_since is not None or gpu.reason == NOT_SEEN):
                seats[host_of(uuid)] += max(0, self._seats - used[uuid])
        return min(len(ranks), sum(free // self._shards for free in seats.values()))

    def too_few_for(self, ranks: Collection[int]) -> str | None:
        """Why these ranks cannot all be placed, if that is so."""
        if (room := self.room_for(ranks)) == len(ranks):
            return None
        need, them = ("a GPU", "one") if self._shards == 1 else (f"{self._shards} GPUs of one host each", "them")
        why = "".join(f"; {trouble}" for trouble in self.troubles)
        return f"{len(ranks)} more ranks need {need}, and {room} can have {them}{why}"

    def is_usable(self, uuid: str, now: float) -> bool:
        gpu = self._gpus.get(uuid)
        if gpu is None or uuid in self._barred or gpu.fit_since is None:
            return False
        return now >= gpu.fit_since + self._probation_s

    def trouble(self, uuid: str) -> str:
        """What is wrong with a GPU; empty when nothing is."""
        gpu = self._gpus.get(uuid, _Gpu(None, NOT_THERE))
        if uuid in self._barred:
            return self._sentence(uuid)
        return "" if gpu.fit_since is not None else gpu.reason

    @property
    def troubles(self) -> tuple[str, ...]:
        """What keeps GPUs from being used."""
        return tuple(f"{uuid}: {why}" for uuid in self._gpus if (why := self.trouble(uuid)))

    def next_usable(self, now: float, *, in_need: bool = False) -> float | None:
        """When the next probation is over; `in_need`: or a barred one may be tried again."""
        ends = [gpu.fit_since + self._probation_s for gpu in self._gpus.values() if gpu.fit_since is not None]
        if in_need:
            ends += [self._paroles.get(uuid, (0, 0.0))[1] for uuid in self._barred if self._is_fit(uuid)]
        return min((end for end in ends if end > now), default=None)

    def _choose(self, rank: int, candidates: Collection[str], count: int) -> tuple[str, ...]:
        """The best of these with room for `count` processes of a rank, all of one host; empty: there are too few."""
        first = rank * self._shards
        home = self._homes[first // self._seats : (first + self._shards - 1) // self._seats + 1]
        had = self._ranks_on.get(rank, ())
        # Ranks that fail together would else trade places. Its own come last, in turns.
        left_by_any = set(chain(*self._left.values())).difference(had)
        turns = {uuid: turn for turn, uuid in enumerate(self._left.get(rank, ()), start=1)}
        order = sorted((*had, *home, *self._gpus), key=lambda uuid: (turns.get(uuid, 0), uuid in left_by_any))
        used = self._used({rank})
        free = {uuid: room for uuid in order if uuid in candidates and (room := self._seats - used[uuid]) > 0}
        for host in dict.fromkeys(map(host_of, free)):
            seats = [uuid for uuid, room in free.items() if host_of(uuid) == host for _ in range(room)]
            if len(seats) >= count:
                return tuple(seats[:count])
        return ()

    def _left_but(self, rank: int, uuids: Collection[str]) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._left.get(rank, ()) if uuid not in uuids)

    def _used(self, but_by: Collection[int]) -> Counter[str]:
        """How many processes each GPU has, without those of some ranks."""
        return Counter(uuid for rank, uuids in self._ranks_on.items() if rank not in but_by for uuid in uuids)

    def _in_use(self) -> set[str]:
        return set(chain(*self._ranks_on.values()))

    def _usable(self, now: float) -> tuple[str, ...]:
        return tuple(uuid for uuid in self._gpus if self.is_usable(uuid, now))

    def _on_parole(self, now: float) -> tuple[str, ...]:
        """Barred ones that may be tried once more."""
        due = (uuid for uuid in self._barred if now >= self._paroles.get(uuid, (0, 0.0))[1])
        return tuple(uuid for uuid in due if self._is_fit(uuid))

    def _is_fit(self, uuid: str) -> bool:
        return uuid in self._gpus and self._gpus[uuid].fit_since is not None

    def _sentence(self, uuid: str) -> str:
        """Why it is barred, and the way out."""
        return f"{self._barred[uuid]} (`elastic-daemon release {uuid}` lets it be tried again)"

    def _condemn(self, uuid: str, reason: str) -> None:
        self._gpus[uuid] = replace(self._gpus[uuid], fit_since=None, reason=reason)

    def _learn(self) -> None:
        """From the first list on which every rank finds its GPU, nothing that is in use can be taken for a spare one.

        A rank that has died and is not started again keeps it from being learned; so does a part of a GPU.
        """
        if self._heard is None or self._blind:
            return
        gpus, at = self._heard
        in_use = self._in_use()
        if not in_use or not in_use <= {gpu.uuid for gpu in gpus}:
            return
        self._known, self._heard = True, None
        self._homes = tuple(gpu.uuid for gpu in gpus)
        fit = {gpu.uuid: float("-inf") if gpu.uuid in in_use else at for gpu in gpus if gpu.fit}
        self._gpus = {gpu.uuid: _Gpu(fit.get(gpu.uuid), "" if gpu.fit else gpu.reason) for gpu in gpus}
