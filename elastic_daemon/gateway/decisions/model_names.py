"""Notices when a change of the daemons drops a model's name, or gives an adapter's name two meanings."""

from collections import Counter
from collections.abc import Collection
from typing import Final

from elastic_daemon.checkpoint.identity import list_briefly
from elastic_daemon.gateway.decisions.protocol import Daemon

REMEMBERED_S: Final = 3600.0
"""For a dropped name, which the operator may well have meant to drop."""


class ModelNames:
    def __init__(self) -> None:
        self.dropped: dict[str, float] = {}
        """When the last daemon with a weight lost each name, other than by unloading it."""
        self.adapter_versions = Counter[str]()
        self._served: set[str] = set()
        self._seen: list[object] = []

    def update(self, daemons: Collection[Daemon], now: float) -> None:
        self.dropped = {name: at for name, at in self.dropped.items() if now - at < REMEMBERED_S}
        listed = [(one.last_status, one.is_ready) for one in daemons if one.weight and one.last_status]
        if self._seen == (seen := [(status.models, is_ready) for status, is_ready in listed]):
            return
        served = {name for status, _ in listed for name in status.models}
        unloaded = {name for status, _ in listed for name, _ in status.retired}
        dropped = dict.fromkeys(self._served - unloaded, now) | self.dropped
        self.dropped = {name: at for name, at in dropped.items() if name not in served}
        self._served, self._seen = served, [*seen]
        versions = {version for status, is_ready in listed if is_ready for version in status.models.items()}
        self.adapter_versions = Counter(name for name, digest in versions if digest)

    @property
    def warning(self) -> str:
        found = {
            "no daemon with a weight serves": sorted(self.dropped),
            "daemons serve different versions of": sorted(n for n, count in self.adapter_versions.items() if count > 1),
        }
        return "; ".join(f"{text} {list_briefly(names)}" for text, names in found.items() if names)
