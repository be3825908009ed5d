"""Which version of a LoRA adapter each name means, and how long a replaced version is kept.

A version is identified by the digest of its contents, and never changes. A request carries that digest, so a change
of the catalog affects only new requests.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

RETIRED_AFTER_S: Final = 15.0
"""How long a replaced version outlives its last request, so that a gateway can resume that request."""
DELETED_AFTER_S: Final = 20.0
"""Its file stays longer, until a request that was resumed at the last moment has been reported."""
MAX_CATALOG_BYTES: Final = 3 << 19
"""The supervisor's snapshot contains the catalog, and has a fixed size."""


@dataclass(frozen=True)
class Adapter:
    """The version with this `digest`, which was read from `path` and given a `name`.

    One that was loaded while serving has a digest of the model's `weights`, and of the `config` that suits it.
    """

    name: str
    path: str
    digest: str
    weights: str = ""
    config: str = ""


@dataclass(frozen=True)
class Withheld:
    """An adapter that the operator has loaded, but that is not served. Without a `reason`, it waits for `admit`."""

    adapter: Adapter
    reason: str = ""


@dataclass(frozen=True)
class AdapterCatalog:
    """New requests get the `served` adapters. `retired` ones were unloaded or replaced, but requests may need them."""

    served: tuple[Adapter, ...] = ()
    retired: tuple[Adapter, ...] = ()
    withheld: tuple[Withheld, ...] = ()

    @property
    def adapters(self) -> tuple[Adapter, ...]:
        return *self.served, *self.retired, *(one.adapter for one in self.withheld)

    @property
    def digests(self) -> frozenset[str]:
        return frozenset(adapter.digest for adapter in self.adapters)

    @property
    def waiting(self) -> tuple[Adapter, ...]:
        return tuple(one.adapter for one in self.withheld if not one.reason)

    def find(self, name: str) -> Adapter | None:
        return next((adapter for adapter in self.served if adapter.name == name), None)

    def change(self, name: str, adapter: Adapter | None) -> AdapterCatalog:
        """Give `name` to this adapter, or to none."""
        served = {one.name: one for one in self.served} | {name: adapter}
        earlier = {(one.name, one.digest): one for one in (*self.retired, *self.served)}
        current = {(one.name, one.digest): one for one in served.values() if one is not None}
        retired = tuple(one for key, one in earlier.items() if key not in current)
        withheld = tuple(one for one in self.withheld if one.adapter.name != name)
        return AdapterCatalog(tuple(current.values()), retired, withheld)

    def without(self, digests: Collection[str], reason: str) -> AdapterCatalog:
        """Withhold these versions, and forget them where they are retired."""
        served, retired = (
            tuple(one for one in part if one.digest not in digests) for part in (self.served, self.retired)
        )
        withheld = (*self.withheld, *map(Withheld, (one for one in self.served if one.digest in digests)))
        withheld = tuple(Withheld(one.adapter, reason) if one.adapter.digest in digests else one for one in withheld)
        return AdapterCatalog(served, retired, withheld)


def restore(
    stored: AdapterCatalog, earlier: Collection[Adapter], initial: Collection[Adapter], config: str
) -> AdapterCatalog:
    """Return the catalog to start with. `earlier` and `initial` are `--lora-modules` when it was stored, and now.

    A name that the operator has changed there follows the flag. Loaded adapters wait for a rank to accept them.
    """
    edited = {adapter.name for adapter in {*earlier} ^ {*initial}}
    named = (*stored.served, *(one.adapter for one in stored.withheld))
    kept = [adapter for adapter in named if adapter.name not in edited]
    return AdapterCatalog(
        tuple(adapter for adapter in initial if adapter.name in edited or adapter in kept),
        tuple(adapter for adapter in stored.retired if adapter in initial or adapter.config == config),
        tuple(Withheld(adapter) for adapter in kept if adapter not in initial),
    )


def list_trials(catalog: AdapterCatalog, weights: str, config: str) -> list[Adapter]:
    """Return the waiting adapters that a rank with these `weights` must try, because the `config` has changed."""
    return [adapter for adapter in catalog.waiting if weights.startswith(adapter.weights) and adapter.config != config]


def admit(catalog: AdapterCatalog, weights: str, config: str, trials: Mapping[Adapter, str | None]) -> AdapterCatalog:
    """Serve or withhold the waiting adapters, once the first group has chosen its `weights`.

    A single rank's weights decide nothing, because it may be outvoted. `trials` has a rank's refusal, or None.
    """
    for adapter in catalog.waiting if weights else ():
        if not weights.startswith(adapter.weights):
            reason: str | None = "it was loaded for other weights"
        elif adapter.config == config or adapter in trials:
            reason = trials.get(adapter)
        else:
            continue
        if reason:
            others = (one for one in catalog.withheld if one.adapter != adapter)
            catalog = replace(catalog, withheld=(*others, Withheld(adapter, reason)))
        else:
            catalog = catalog.change(adapter.name, replace(adapter, config=config))
    return catalog


def expire(
    catalog: AdapterCatalog, last_used: Mapping[str, float], in_use: Collection[str] | None, now: float
) -> tuple[AdapterCatalog, dict[str, float]]:
    """Return the catalog without unused retired versions, and when each version that needs a file was last in use.

    `in_use` is None while requests may be waiting elsewhere, because no front end or no group is serving.
    """
    times = dict.fromkeys(catalog.digests, now) | dict(last_used)
    busy = times.keys() if in_use is None else {*in_use, *replace(catalog, retired=()).digests}
    times = {digest: now if digest in busy else at for digest, at in times.items()}
    catalog = replace(catalog, retired=tuple(a for a in catalog.retired if now - times[a.digest] < RETIRED_AFTER_S))
    return catalog, {digest: at for digest, at in times.items() if now - at < DELETED_AFTER_S}
