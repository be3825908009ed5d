"""Metrics as numbers beside their names, so that those of several processes are sent and added up without any text.

72 ranks have 24,000 samples in each API server. As text they would hold up the front end, and so all tokens, for half
a second at each reading. Pure.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np
import numpy.typing as npt
from prometheus_client.utils import floatToGoString

_PLAIN_BELOW = 1e6
"""Go, and so the format, writes larger numbers with an exponent."""


@dataclass(frozen=True)
class Family:
    """`heading`: its lines HELP and TYPE. `names`: a line for each sample, with its labels; null: as the last time on
    this connection. `values`: theirs, in float64."""

    heading: str
    names: str | None
    values: bytes

    @classmethod
    def of(cls, heading: str, names: str, values: npt.ArrayLike) -> Family:
        return cls(heading, names, np.asarray(values, dtype=np.float64).tobytes())

    @property
    def is_gauge(self) -> bool:
        return self.heading.endswith(" gauge\n")

    def samples(self) -> Iterator[tuple[str, float]]:
        assert self.names is not None
        return zip(self.names.split("\n") if self.names else (), np.frombuffer(self.values).tolist(), strict=True)


def parsed(text: str) -> Iterator[Family]:
    for heading, lines in re.findall(r"^((?:# HELP .*\n)?# TYPE .*\n)((?:[^#\n].*\n)*)", text, flags=re.MULTILINE):
        samples = [line.rpartition(" ") for line in lines.split("\n")[:-1]]
        yield Family.of(heading, "\n".join(name for name, _, _ in samples), [float(value) for _, _, value in samples])


def text_of(families: Iterable[Family]) -> str:
    lines = []
    for family in families:
        lines += [family.heading, *[f"{name} {_number(value)}\n" for name, value in family.samples()]]
    return "".join(lines)


def added(processes: Iterable[Iterable[Family]]) -> tuple[Family, ...]:
    """The same metrics of several processes as those of one: counters and histograms add up, of gauges the largest
    counts. A gauge that says what ranks do is set in one process only."""
    alike: dict[str, list[Family]] = defaultdict(list)
    for family in chain.from_iterable(processes):
        alike[family.heading].append(family)
    return tuple(map(_added, alike.values()))


def _added(alike: Sequence[Family]) -> Family:
    """All processes have the same names in the families that are large."""
    if alike[0].heading.endswith("_info gauge\n"):
        return alike[0]  # its facts are labels: where processes differ, a rank would have two series, and joins fail
    heading, join = alike[0].heading, np.maximum if alike[0].is_gauge else np.add
    values: dict[str, list[npt.NDArray[np.float64]]] = defaultdict(list)
    for family in alike:
        values[family.names or ""].append(np.frombuffer(family.values))
    first, *others = (Family.of(heading, names, join.reduce(some)) for names, some in values.items())
    if not others:
        return first
    found = dict(first.samples())
    for name, value in chain.from_iterable(other.samples() for other in others):
        found[name] = join(found[name], value) if name in found else value
    return Family.of(heading, "\n".join(found), list(found.values()))


class Names:
    """Those that one end of a connection has last said, or has last heard."""

    def __init__(self) -> None:
        self._last: dict[str, str | None] = {}

    def left_out(self, families: Iterable[Family]) -> tuple[Family, ...]:
        """To be said."""
        last, self._last = self._last, {}
        shorter = []
        for family in families:
            self._last[family.heading] = family.names
            shorter.append(replace(family, names=None) if family.names == last.get(family.heading) else family)
        return tuple(shorter)

    def filled_in(self, families: Sequence[Family]) -> tuple[Family, ...]:
        """As they were heard."""
        # One object for the names of all processes: they are long, and compared at each reading.
        self._last |= {family.heading: sys.intern(family.names) for family in families if family.names is not None}
        return tuple(replace(family, names=self._last[family.heading]) for family in families)


def _number(value: float) -> str:
    if -_PLAIN_BELOW < value < _PLAIN_BELOW:
        return repr(value)
    return str(floatToGoString(value))  # type: ignore[no-untyped-call]
