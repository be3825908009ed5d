"""Which version of a LoRA adapter each name means, and how long a replaced version is kept.

A version is identified by the digest of its contents, and never changes. A request carries that digest, so a change
of the catalog affects only new requests.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

RETIRED_AFTER_S: Final = 15.0
"""How long a replaced version outlives its last request, so that a gateway can resume that request."""
DELETED_AFTER_S: Final = 20.0
"""Its file stays longer, until a request that was resumed at the last moment has been reported."""
MAX_CATALOG_BYTES: Final = 1 << 20
"""The supervisor's snapshot contains the catalog, and has a fixed size."""


@dataclass(frozen=True)
class Adapter:
    """The version with this `digest`, which was read from `path` and given a `name`."""

    name: str
    path: str
    digest: str


@dataclass(frozen=True)
class AdapterCatalog:
    """New requests get the `served` adapters. `retired` ones were unloaded or replaced, but requests may need them."""

    served: tuple[Adapter, ...] = ()
    retired: tuple[Adapter, ...] = ()

    @property
    def digests(self) -> frozenset[str]:
        return frozenset(adapter.digest for adapter in (*self.served, *self.retired))

    def find(self, name: str) -> Adapter | None:
        return next((adapter for adapter in self.served if adapter.name == name), None)

    def change(self, name: str, adapter: Adapter | None) -> AdapterCatalog:
        """Give `name` to this adapter, or to none."""
        served = {one.name: one for one in self.served} | {name: adapter}
        earlier = {(one.name, one.digest): one for one in (*self.retired, *self.served)}
        current = {(one.name, one.digest): one for one in served.values() if one is not None}
        return AdapterCatalog(tuple(current.values()), tuple(one for key, one in earlier.items() if key not in current))

    def without(self, digests: Collection[str]) -> AdapterCatalog:
        served, retired = (
            tuple(one for one in part if one.digest not in digests) for part in (self.served, self.retired)
        )
        return AdapterCatalog(served, retired)


def expire(
    catalog: AdapterCatalog, last_used: Mapping[str, float], in_use: Collection[str] | None, now: float
) -> tuple[AdapterCatalog, dict[str, float]]:
    """Return the catalog without unused retired versions, and when each version that needs a file was last in use.

    `in_use` is None while requests may be waiting elsewhere, because no front end or no group is serving.
    """
    times = dict.fromkeys(catalog.digests, now) | dict(last_used)
    busy = times.keys() if in_use is None else {*in_use, *(adapter.digest for adapter in catalog.served)}
    times = {digest: now if digest in busy else at for digest, at in times.items()}
    catalog = catalog.without([digest for digest, at in times.items() if now - at >= RETIRED_AFTER_S])
    return catalog, {digest: at for digest, at in times.items() if now - at < DELETED_AFTER_S}
