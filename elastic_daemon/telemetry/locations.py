"""Metrics that name a rank, its GPU and its node. The last two have the label names of NVIDIA's DCGM exporter.

A finding is exported as the time at which it last occurred. Prometheus cannot see the first increase of a counter, and
a counter for every combination of these labels cannot exist beforehand.
"""

import socket
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

from prometheus_client import CollectorRegistry, Gauge

from elastic_daemon.controller.capacity.gpu_pool import gpu_node, gpu_uuid
from elastic_daemon.controller.health_report import HealthView

LOCATION_LABELS: Final = ("rank", "UUID", "Hostname")


def _locate(rank: object, gpu: str | None, node: str = "") -> tuple[str, str, str]:
    return str(rank), gpu_uuid(gpu or ""), gpu_node(gpu or "") or node or socket.gethostname()


class LocationMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        gauge = partial(Gauge, registry=registry)
        self._ranks = gauge("elastic_rank_info", "1 for each GPU of a rank", [*LOCATION_LABELS, "state", "self_test"])
        self._checkpoint = gauge("elastic_checkpoint_usable", "0 if a rank could not load from it", ["Hostname"])
        self._reboots = gauge("elastic_node_needs_reboot", "1 if only a reboot brings a GPU back", ["Hostname"])
        self.verdicts = gauge(
            "elastic_gpu_verdict_timestamp_seconds",
            "When the watchdog last judged a GPU to be unhealthy",
            [*LOCATION_LABELS, "signal", "verdict"],
        )
        self.corruptions = gauge(
            "elastic_corruption_timestamp_seconds",
            "When a GPU's results were last in doubt",
            [*LOCATION_LABELS, "cause", "action"],
        )

    def record_verdict(self, gpu: str, ranks: Iterable[int], signal: str, verdict: str) -> None:
        self.verdicts.labels(*_locate(",".join(map(str, sorted(ranks))), gpu), signal, verdict).set_to_current_time()

    def record_event(self, name: str, fields: Mapping[str, Any]) -> None:
        if name == "corruption_detected":
            location = _locate(fields["rank"], fields["gpu"], "" if fields["host"] == "localhost" else fields["host"])
            self.corruptions.labels(*location, fields["cause"], fields["action"]).set_to_current_time()
        elif name == "audit_inconclusive":
            ranks = ",".join(map(str, fields["ranks"]))
            for gpu in fields["gpus"] or ("",):
                self.corruptions.labels(*_locate(ranks, gpu), "audit", "none").set_to_current_time()

    def update(self, view: HealthView) -> None:
        self._ranks.clear()
        for rank in view.snapshot.ranks if view.snapshot is not None else ():
            node, self_test = view.hosts.get((rank.rank, rank.incarnation), ""), "failed" * bool(rank.integrity_error)
            for gpu in rank.gpus or ("",):
                self._ranks.labels(*_locate(rank.rank, gpu, node), rank.state.value, self_test).set(1)
        self._reboots.clear()
        if (snapshot := view.snapshot) is not None:
            for node in {*snapshot.capacity, *snapshot.needs_reboot}:
                self._reboots.labels(node or socket.gethostname()).set(node in snapshot.needs_reboot)
            for gpu in snapshot.gpus_suspect.keys() - {gpu for rank in snapshot.ranks for gpu in rank.gpus}:
                self._ranks.labels(*_locate("none", gpu), "suspect", "").set(1)
        self._checkpoint.clear()
        for node, error in view.checkpoint_errors.items():
            self._checkpoint.labels(node or socket.gethostname()).set(error is None)
