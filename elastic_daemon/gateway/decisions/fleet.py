"""Sums the daemons up, for the gateway's `/health`, events and metrics."""

from collections import Counter
from collections.abc import Collection
from typing import Final, NamedTuple

from elastic_daemon.checkpoint.identity import list_briefly
from elastic_daemon.gateway.decisions.protocol import Daemon

STALLED_S: Final = 5.0


class FleetHealth(NamedTuple):
    status: str  # as a daemon's: ok, degraded or unavailable
    reason: str


def describe_state(daemon: Daemon) -> str:
    """Return the status in the daemon's own `/health`, or what the gateway sees instead."""
    if (status := daemon.status) is None:
        return "starting" if daemon.is_starting else "refusing" if daemon.is_reachable else "unreachable"
    if not daemon.is_ready:
        return "starting" if daemon.is_starting else status.state.label
    return "stalled" if is_stalled(daemon) else status.health


def is_stalled(daemon: Daemon) -> bool:
    return daemon.status is not None and daemon.status.stalled_s >= STALLED_S


def count_serving(daemons: Collection[Daemon]) -> Counter[str]:
    """Return the number of ready daemons with a weight, for each model that a daemon with a weight has had."""
    counts = Counter[str]()
    for one in daemons:
        if one.weight and one.last_status is not None:
            counts.update(dict.fromkeys(one.last_status.models, int(one.is_ready)))
    return counts


def assess_fleet(daemons: Collection[Daemon], held: int) -> FleetHealth:
    """A daemon without a weight may be down on purpose, so it matters only while it stands in for others."""
    reasons = [f"{one.url} is {state}" for one in daemons if one.weight and (state := describe_state(one)) != "ok"]
    reasons += [f"{held} requests wait for a daemon"] if held else []
    ready = [one for one in daemons if one.is_ready and not is_stalled(one)]
    available = {name for one in ready if one.status is not None for name in one.status.models}
    missing = count_serving(daemons).keys() - count_serving(ready).keys()
    if unserved := sorted(missing - available):
        return FleetHealth("unavailable", "; ".join((f"no daemon can serve {list_briefly(unserved)}", *reasons)))
    if not ready:
        return FleetHealth("unavailable", "; ".join(("no daemon is ready", *reasons)))
    if missing or not any(one.weight for one in ready):
        reasons.insert(0, "a daemon with the weight 0 serves in place of the others")
    return FleetHealth("degraded" if reasons else "ok", "; ".join(reasons))
