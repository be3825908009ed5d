"""How a symbol that is relied on is written down."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from elastic_daemon.vllm_compat.versions import V0_32, V0_35, V0_36, base_version


@dataclass(frozen=True)
class ReliedOn:
    """A symbol, why it matters, and what must stay as it is.

    `parameters`: names of its parameters, in order. `attributes`: instance attributes of a class that we read or set.
    `since`, `until`: the first and the last version of vLLM that this holds for. A symbol that has changed is listed
    once for each of its shapes.
    """

    symbol: str
    why: str
    parameters: tuple[str, ...] | None = None
    attributes: tuple[str, ...] = ()
    since: str | None = None
    until: str | None = None

    def holds_for(self, version: str) -> bool:
        return (self.since is None or _numbers(self.since) <= _numbers(version)) and (
            self.until is None or _numbers(version) <= _numbers(self.until)
        )


def since_0_35(old: ReliedOn, **now: Any) -> tuple[ReliedOn, ReliedOn]:
    """A symbol in the shape that it had until 0.32, and in that since 0.35."""
    return replace(old, until=V0_32), replace(old, since=V0_35, **now)


def since_0_36(old: ReliedOn, **now: Any) -> tuple[ReliedOn, ReliedOn]:
    """A symbol in the shape that it had until 0.35, and in that since 0.36."""
    return replace(old, until=V0_35), replace(old, since=V0_36, **now)


def stats_renamed(old: ReliedOn) -> tuple[ReliedOn, ReliedOn]:
    """A function whose parameter `log_stats` is called `collect_stats` since 0.35."""
    names = old.parameters or ()
    return since_0_35(old, parameters=tuple("collect_stats" if name == "log_stats" else name for name in names))


def until_0_32(symbols: Iterable[ReliedOn]) -> Iterator[ReliedOn]:
    """Symbols that only 0.32 is asked for."""
    return (replace(one, until=V0_32) for one in symbols)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in base_version(version).split("."))
