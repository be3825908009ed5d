"""The vote on the results of the arithmetic audit, in which every shard computes the same known inputs."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

AuditResult = tuple[float, ...]

TOLERANCE: Final = 1.0
"""Ranks scale their results so that rounding stays below this for every dtype."""

MIN_WITNESSES: Final = 2


def audits_agree(a: Sequence[float], b: Sequence[float]) -> bool:
    """Compare the elements that both results have. A shard that cannot audit an expert reports fewer."""
    return all(abs(x - y) <= TOLERANCE for x, y in zip(a, b, strict=False))


@dataclass(frozen=True)
class Voter:
    """A rank, its GPUs if they are known, and its results as (shard, result). A shard may have several."""

    rank: int
    gpus: tuple[str, ...]
    results: tuple[tuple[int, AuditResult], ...]

    @property
    def devices(self) -> frozenset[str | int]:
        return frozenset(self.gpus or (self.rank,))

    def deviating_shard(self, result: AuditResult) -> int | None:
        return next((shard for shard, own in self.results if not audits_agree(own, result)), None)


@dataclass(frozen=True)
class Vote:
    agreed: AuditResult | None  # the result of a majority, if there is one
    blamed: dict[int, int]  # by rank: the shard that is proven wrong


def vote(voters: Collection[Voter]) -> Vote:
    """Blame each rank whose result differs from that of a majority, and of two or more ranks, on other GPUs.

    Ranks that share their GPUs have one vote, because they would be wrong in the same way.
    """
    num_votes = len({voter.devices for voter in voters})
    results = dict.fromkeys(result for voter in voters for _, result in voter.results)
    for candidate in sorted(results, key=len, reverse=True):
        dissenters = [voter for voter in voters if voter.deviating_shard(candidate) is not None]
        doubtful = set(chain.from_iterable(voter.devices for voter in dissenters))
        witnesses = [voter for voter in voters if doubtful.isdisjoint(voter.devices)]
        if _is_majority(witnesses, num_votes):
            shards = {voter.rank: _refuted_shard(voter, candidate, witnesses, num_votes) for voter in dissenters}
            return Vote(candidate, {rank: shard for rank, shard in shards.items() if shard is not None})
    return Vote(None, {})


def _refuted_shard(voter: Voter, agreed: AuditResult, witnesses: Collection[Voter], num_votes: int) -> int | None:
    """Return a shard that the witnesses contradict too. Agreement within a tolerance is not transitive."""
    for shard, result in voter.results:
        if not audits_agree(result, agreed):
            opponents = [witness for witness in witnesses if witness.deviating_shard(result) is not None]
            if _is_majority(opponents, num_votes):
                return shard
    return None


def _is_majority(voters: Collection[Voter], num_votes: int) -> bool:
    count = len({voter.devices for voter in voters})
    return count >= MIN_WITNESSES and 2 * count > num_votes
