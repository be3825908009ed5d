"""A node's watchdog handler and the supervisor's verdict intake, around a controller that only records events."""

import dataclasses
import json
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.membership import RankState
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.head.supervisor.links.head_node import HeadNodeOwner
from elastic_daemon.head.supervisor.links.node_reports import NodeReports
from elastic_daemon.head.supervisor.links.verdicts import VerdictIntake
from elastic_daemon.node.watchdog.gpus import GpuAllowList, GpuListing
from elastic_daemon.node.watchdog.handler import GpuRecords, WatchdogHandler
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from tests.unit.controller.test_health import SNAPSHOT


class FakeSupervisor:
    """A supervisor with three ranks, the third of which is excluded."""

    def __init__(self) -> None:
        self.events, self.metrics = EventLog(), Metrics()
        ranks = (
            p.RankHealth(0, RankState.ACTIVE, 0.0, None, 1, ("GPU-a",)),
            p.RankHealth(1, RankState.SUSPECT, 0.0, "slow", 5, ("GPU-b",)),
            p.RankHealth(2, RankState.EXCLUDED, 0.0, "gone", 3, ("GPU-c",)),
        )
        self.health: p.HealthSnapshot | None = dataclasses.replace(SNAPSHOT, ranks=ranks)
        self.min_ranks, self.automation = 2, True
        self.dispatched: list[p.Event] = []
        self.cleared: list[int] = []
        self.verdicts = VerdictIntake(
            self.events, self.metrics, self.health_snapshot, self.dispatched.append, self.cleared.append
        )

    def health_snapshot(self) -> p.HealthSnapshot | None:
        return self.health

    def allows_resets(self) -> bool:
        return self.automation

    def make_handler(self, directory: Path, allowed: GpuAllowList | None = None, *, started=True) -> WatchdogHandler:
        roster, dispatch, unused = Roster(), self.dispatched.append, SimpleNamespace()
        roster.add_rank(HEAD_NODE, (0, 1), (4711,))
        roster.add_rank(HEAD_NODE, (1, 5), (4712,))
        reports = NodeReports(roster, dispatch, unused, unused, self.verdicts, unused, self.events, unused, unused)
        owner = HeadNodeOwner(self, reports, unused, directory)
        gpus = GpuRecords(allowed or GpuAllowList(None))
        handler = WatchdogHandler(gpus, self.events, owner.get_watched_ranks, owner.report)
        if started:
            handler.accept_lists()
        return handler


def verdict_body(**changes: Any) -> dict[str, Any]:
    now = time.time()
    verdict = {
        "id": "5f0c-1", "gpu": "GPU-b", "epoch": 7, "verdict": "exclude", "signal": "xid:79",
        "reason": "GPU has fallen off the bus", "act": True, "held": None, "at": now - 0.2,
        "evidence": [{"signal": "xid:79", "first": now - 0.2, "last": now - 0.2, "count": 1}],
    }  # fmt: skip
    return {name: value for name, value in {**verdict, **changes}.items() if value is not ...}


def listing(*uuids: str | None) -> GpuListing:
    """Return the result of a discovery in which None is an unreadable GPU."""
    result = GpuListing()
    result.parse_line(json.dumps({"count": len(uuids)}).encode())
    for index, uuid in enumerate(uuids):
        fields = {"error": "GPU is lost"} if uuid is None else {"uuid": uuid, "slot": f"slot-{index}"}
        result.parse_line(json.dumps({"index": index, **fields}).encode())
    return result
