"""The record of a vLLM symbol that the daemon relies on."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from elastic_daemon.vllm_compat.versions import V0_32, V0_36, base_version


@dataclass(frozen=True)
class ReliedOn:
    """A symbol, why it matters, and what must not change.

    `parameters` are its parameter names in order, and `attributes` are the instance attributes that the daemon uses.
    `since` and `until` are inclusive vLLM versions. A symbol that changed has one entry per signature.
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


def since_0_36(old: ReliedOn, **changes: Any) -> tuple[ReliedOn, ReliedOn]:
    """Return a symbol's entries for 0.32 and 0.36."""
    return replace(old, until=V0_32), replace(old, since=V0_36, **changes)


def stats_renamed(old: ReliedOn) -> tuple[ReliedOn, ReliedOn]:
    """Return the entries of a function whose `log_stats` parameter became `collect_stats` in 0.36."""
    names = old.parameters or ()
    return since_0_36(old, parameters=tuple("collect_stats" if name == "log_stats" else name for name in names))


def until_0_32(symbols: Iterable[ReliedOn]) -> Iterator[ReliedOn]:
    """Restrict symbols to vLLM 0.32."""
    return (replace(symbol, until=V0_32) for symbol in symbols)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in base_version(version).split("."))
