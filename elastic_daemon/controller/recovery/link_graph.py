"""Finds whom to remove so that no broken link remains, and which pairs to test."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence


def choose_removal[T: (int, str)](links: Iterable[tuple[T, T]], worth: Mapping[T, float]) -> frozenset[T]:
    """Return an end of each link, with the least worth in total: a minimum vertex cover. The lowest ends stay in a tie.

    Faults give stars and complete bipartite graphs, on which the search ends after a few steps.
    """

    def search(remaining: frozenset[frozenset[T]]) -> frozenset[T]:
        if remaining not in known:
            degrees = Counter(end for link in remaining for end in link)
            busiest = max(degrees, key=lambda end: (degrees[end], end))
            neighbors = frozenset(end for link in remaining if busiest in link for end in link) - {busiest}
            choices = (
                removed | search(frozenset(link for link in remaining if not link & removed))
                for removed in (frozenset({busiest}), neighbors)
            )
            known[remaining] = min(choices, key=lambda removed: sum(worth[end] for end in removed))
        return known[remaining]

    known: dict[frozenset[frozenset[T]], frozenset[T]] = {frozenset(): frozenset()}
    return search(frozenset(frozenset(link) for link in links if link[0] in worth and link[1] in worth))


def pair_up(ranks: Sequence[int], round_number: int) -> list[tuple[int, int]]:
    """Return disjoint pairs, as in a round-robin tournament. Successive rounds pair each rank with every other."""
    seats: list[int | None] = [*ranks, *[None] * (len(ranks) % 2)]
    turn = round_number % (len(seats) - 1)
    seats[1:] = seats[1 + turn :] + seats[1 : 1 + turn]
    pairs = zip(seats[: len(seats) // 2], reversed(seats), strict=False)
    return [(min(a, b), max(a, b)) for a, b in pairs if a is not None and b is not None]
