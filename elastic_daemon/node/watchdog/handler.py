"""A node's end of the watchdog protocol (docs/watchdog.md): it answers queries, and passes reports on."""

import secrets
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import REASON_NOT_LISTED, gpu_node
from elastic_daemon.node.watchdog.gpus import GpuAllowList, GpuListing, ListedGpu
from elastic_daemon.node.watchdog.reports import NOT_CONFIGURED, GpusBody, ReportRejected, StandstillBody, VerdictBody
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.node_messages import NodeGpus, NodeVerdict
from watchdog.heartbeat.writer import page_path
from watchdog.system.clock import describe_clock, steady_time


@dataclass(frozen=True)
class WatchedRanks:
    """The GPUs and pids of the `ranks` that a watchdog monitors.

    Detecting a hang needs the heartbeats of all ranks, so only the head node's watchdog gets the fields for that.
    """

    ranks: Mapping[p.Identity, tuple[tuple[str, ...], tuple[int, ...]]]
    epoch: int = 0
    min_ranks: int = 0
    heartbeat_dir: Path | None = None
    allows_resets: bool = False  # automation is known to be on


@dataclass
class GpuRecords:
    """What a node knows of its GPUs. A new supervisor gets this from the previous one, because the driver may hang."""

    allowed: GpuAllowList
    initial: tuple[str, ...] | None = None  # in device order, spares last; None if unknown
    released: dict[str, float] = field(default_factory=dict)  # the steady time of each GPU's last release
    slots: dict[str, str] = field(default_factory=dict)  # PCI addresses, which a hung GPU does not reveal
    busy: frozenset[str] = frozenset()  # another job used them at startup, so they come last in every list


class WatchdogHandler:
    """`report` may raise ReportRejected, which the watchdog receives as the response."""

    def __init__(
        self,
        gpus: GpuRecords,
        events: EventLog,
        get_watched: Callable[[], WatchedRanks],
        report: Callable[[NodeGpus | NodeVerdict | p.Standstill], None],
    ) -> None:
        self.gpus = gpus
        self.last_list: NodeGpus | None = None
        self._events = events
        self._get_watched = get_watched
        self._report = report
        self._accepts_lists = False
        self._instance_id = secrets.token_hex(8)
        self._flagged: list[str | p.Identity] = []  # targets whose last verdict was not `ok`

    def initialize(self, listing: GpuListing) -> None:
        """Record the GPUs that were found at startup."""
        self._record_slots(listing.gpus)
        if listing.unreadable:
            self._events.record("gpus_unread", {"gpus": listing.unreadable})
        self.gpus.busy = busy = frozenset(gpu.uuid for gpu in listing.gpus if gpu.uuid and gpu.is_busy)
        allowed = self.gpus.allowed.initialize(listing.gpus)
        self.gpus.initial = allowed and tuple(sorted(allowed, key=busy.__contains__))

    def accept_lists(self) -> None:
        """Call this once startup has looked for the GPUs. An external watchdog may be running long before."""
        self._accepts_lists = True

    def release_gpu(self, uuid: str) -> None:
        """Record an operator's release. The watchdog reads it from the bindings and clears the history up to now."""
        self.gpus.released[uuid] = steady_time()

    def request_resend(self) -> None:
        """Make the watchdog resend its current verdicts, as it does for a restarted daemon."""
        self._instance_id = secrets.token_hex(8)

    def bindings(self) -> dict[str, Any]:
        """Return the body of `GET /watchdog/bindings`."""
        watched, rows = self._get_watched(), []
        for (rank, incarnation), (gpus, pids) in watched.ranks.items():
            local = [{"gpu": gpu, "slot": self.gpus.slots.get(gpu)} for gpu in dict.fromkeys(gpus) if not gpu_node(gpu)]
            rows.append(
                {
                    "rank": rank,
                    "incarnation": incarnation,
                    **(local[0] if local else {"gpu": None, "slot": None}),
                    "gpus": local,
                    "pids": list(pids),
                    "heartbeat": watched.heartbeat_dir and str(page_path(watched.heartbeat_dir, incarnation)),
                }
            )
        self._flagged = [target for target in self._flagged if isinstance(target, str) or target in watched.ranks]
        return {
            "instance": self._instance_id,
            "epoch": watched.epoch,
            "min_ranks": watched.min_ranks,
            "ranks": rows,
            "released": dict(self.gpus.released),
            **({"clock": describe_clock()} if self.gpus.released else {}),
            "resettable": [gpu.uuid for gpu in self.last_list.gpus] if self.last_list and watched.allows_resets else [],
            **({"doubted": list(self._flagged)} if self._flagged else {}),
        }

    def on_gpus(self, body: GpusBody) -> None:
        """Report a GPU that vanished as unfit, until another takes its place. A new head would not miss it."""
        if not self._accepts_lists:
            raise ReportRejected(503, NOT_CONFIGURED)
        listed = self._filter_allowed(body)
        known = self.last_list.gpus if self.last_list else [p.GpuSeen(uuid, True) for uuid in self.gpus.initial or ()]
        vanished = [old for old in known if old.uuid not in {gpu.uuid for gpu in listed}]
        unreplaced = vanished[: max(0, len(known) - len(listed))]
        missing = (replace(gpu, fit=False, reason=REASON_NOT_LISTED, needs_reboot=True) for gpu in unreplaced)
        self.last_list = NodeGpus((*listed, *missing))
        self._report(self.last_list)

    def on_verdict(self, verdict: VerdictBody) -> None:
        """Pass a verdict on. Remember those other than `ok`, so that a restarted watchdog can retract them."""
        self._report(NodeVerdict(verdict.model_dump(mode="json")))
        target = verdict.gpu or (verdict.rank or 0, verdict.incarnation or 0)
        self._flagged = [other for other in self._flagged if other != target]
        if verdict.verdict is not p.VerdictKind.OK:
            self._flagged.append(target)

    def on_standstill(self, body: StandstillBody) -> None:
        self._report(p.Standstill(body.epoch, body.reason, body.patience_s))

    def _record_slots(self, gpus: Iterable[ListedGpu]) -> None:
        self.gpus.slots.update((gpu.uuid, gpu.slot) for gpu in gpus if gpu.uuid is not None and gpu.slot is not None)

    def _filter_allowed(self, body: GpusBody) -> tuple[p.GpuSeen, ...]:
        listed = [ListedGpu(-1 if gpu.index is None else gpu.index, gpu.uuid, gpu.slot) for gpu in body.gpus]
        self._record_slots(listed)
        allowed = {gpu.uuid for gpu in self.gpus.allowed.filter(listed)}
        for gpu in listed:
            if gpu.uuid not in allowed and self.gpus.allowed.record_foreign(gpu):
                self._events.record("gpu_not_ours", {"gpu": gpu.uuid, "slot": gpu.slot})
        own = sorted((gpu for gpu in body.gpus if gpu.uuid in allowed), key=lambda gpu: gpu.uuid in self.gpus.busy)
        return tuple(p.GpuSeen(g.uuid, g.fit, g.reason, g.slot, g.serial, g.verdict, g.needs_reboot) for g in own)
