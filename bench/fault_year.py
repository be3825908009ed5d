"""Replay a recorded year of faults through the watchdog's policy and the controller, in virtual time.

TRACE is `fault_trace.json` of InfiniteHBD (Shou et al., SIGCOMM 2025, Apache License 2.0): 400 nodes over 348 days.
The nodes are dealt into groups with eight one-GPU ranks each, and slots to survive the loss of one node.

The trace names no GPU and no Xid, so these are assumptions. A fault of class GPU hits one GPU, with the readings of
`READINGS`. Any other takes its node away. Each lasts as long as in the trace, unless the policy asks for a reset and
the trace's fault ended within an hour: then the reset cures it. A rank on a `suspect` GPU counts as lost, and whoever
repairs a GPU also releases it. The fixed group stops while it has too few whole nodes, and restarts at each change.
"""

import argparse
import asyncio
import heapq
import itertools
import json
import random
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from rich.table import Table

from bench.lib.cli import log_progress, make_base_parser
from bench.lib.report import Report, Threshold, at_most, run_benchmark
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import initial, slots_per_rank
from elastic_daemon.controller.policy import Policy
from watchdog.policy.fitness import assess_fitness
from watchdog.policy.repair import RepairPlanner
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

FLEET, GPUS, EXPERTS, REQUESTS_PER_RANK = 400, 8, 256, 32
DAY_S, HOUR_S, START_S, RESET_S, PAUSE_S = 86400.0, 3600.0, 300.0, 30.0, 1.0
"""`START_S` is for a rank or a whole fixed group, and `PAUSE_S` for each change of the elastic one."""
POLLS_S = 0, 3, 25, 35, 65, 130
"""The watchdog looks this long after each change."""
HEALTHY = {"status": "ok", "recovery": 0, "reasons": 0, "links": 2**18 - 1, "peers": {}, "lanes": [16, 16]}
READINGS: dict[str, dict[str, Any]] = {
    "Lost": {"status": "lost"},
    "not found": {"status": "lost"},
    "unknow error": {"status": "error"},
    "Timeout": {"status": "error"},
    "width low": {"lanes": [8, 16]},
    "Bandwidth Low": {"links": 2**9 - 1},
    "Temperature": {"reasons": 0x48},
    "": {"recovery": 1},  # Xids, memory errors and corruption
}
"""By the first words that the fault's description contains."""
TABLE = load_signal_table()
plan_initial = cache(initial)


@dataclass(eq=False)
class Fault:
    start: float
    end: float
    node: str
    reading: dict[str, Any] | None  # of one GPU, or None for the whole node


@dataclass
class Outcome:
    lost_s: float = 0.0  # of the whole group's capacity
    requests_lost: int = 0
    people: int = 0  # the times that one is needed


def read_faults(path: Path) -> list[Fault]:
    began: dict[str, deque[float]] = {}
    faults = []
    for event in json.loads(path.read_bytes()):
        kind, node, at = event["fault_type"], event["node_id"], event["event_time"] * DAY_S
        starts = began.setdefault(f"{node} {kind}", deque())
        if event["event_type"] == "fault_start":
            starts.append(at)
        else:
            reading = next(one for words, one in READINGS.items() if words in kind["Desc"])
            faults.append(Fault(starts.popleft(), at, node, reading if kind["Class"] == "GPU" else None))
    return faults


def replay_fixed(faults: Sequence[Fault], nodes: Sequence[str], size: int) -> Outcome:
    outcome, used, serves_from = Outcome(people=len(faults)), list(nodes[:size]), 0.0
    for now in sorted({at for fault in faults for at in (fault.start, fault.end)}):
        healthy = [node for node in nodes if not any(f.node == node and f.start <= now < f.end for f in faults)]
        if used and set(used) <= set(healthy):
            continue
        if used:
            outcome.requests_lost += size * GPUS * REQUESTS_PER_RANK * (now >= serves_from)
            serves_from = max(serves_from, now)
        if used := healthy[:size] if len(healthy) >= size else []:
            outcome.lost_s, serves_from = outcome.lost_s + now + START_S - serves_from, now + START_S
    return outcome


class ElasticGroup:
    """Plays the ranks, the driver and the operator for a real controller and each node's real policy."""

    def __init__(self, faults: Sequence[Fault], nodes: Sequence[str], size: int, state_dir: Path) -> None:
        self.outcome, self.now, self._rng = Outcome(), 0.0, random.Random(nodes[0])
        self._gpus = {node: [f"GPU-{index}@{node}" for index in range(GPUS)] for node in nodes}
        self._trackers = {n: HealthTracker(TABLE, VerdictPolicy(), Mode.ACT, StateStore(state_dir, {})) for n in nodes}
        self._repairs = {node: RepairPlanner(tracker) for node, tracker in self._trackers.items()}
        self._active: dict[Fault, str] = {}  # with the GPU or node
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence, self._maps = itertools.count(), dict[int, p.ExpertMap]()
        ranks = size * GPUS
        self._policy = Policy(ranks, EXPERTS, slots_per_rank(EXPERTS, ranks, GPUS), 2 * START_S, restore=True)
        self._controller = Controller(self._policy, 0.0, GpuPool(itertools.chain(*self._gpus.values()), 1, 2.0))
        self._execute(self._controller.start(0.0))
        for node, tracker in self._trackers.items():
            tracker.set_bindings(replace(tracker.bindings, resettable=frozenset(self._gpus[node])))
            self._poll(node)
        for fault in faults:
            self._later(fault.start, self._begin, fault)
            self._later(fault.end, self._end, fault)

    def _later(self, delay_s: float, callback: Callable[..., object], *args: object) -> None:
        call: Callable[[], object] = partial(callback, *args)
        heapq.heappush(self._queue, (self.now + delay_s, next(self._sequence), call))

    def run(self) -> Outcome:
        controller = self._controller
        while (deadline := controller.next_deadline()) is not None or self._queue:
            is_tick = deadline is not None and (not self._queue or deadline < self._queue[0][0])
            at, _, call = (deadline or 0.0, 0, partial(self._send, p.Tick())) if is_tick else heapq.heappop(self._queue)
            if at > self.now > START_S:
                ranks = controller.core.ranks.ids_in(RankState.ACTIVE, RankState.SUSPECT)
                gpus = controller.capacity.gpus
                working = sum(gpus.suspects.keys().isdisjoint(gpus.assigned(rank)) for rank in ranks)
                serves = controller.status in (Status.OK, Status.DEGRADED)
                self.outcome.lost_s += (at - self.now) * (1 - serves * working / self._policy.target)
            self.now = max(self.now, at)
            call()
        return self.outcome

    def _begin(self, fault: Fault) -> None:
        self._active[fault] = fault.node if fault.reading is None else self._rng.choice(self._gpus[fault.node])
        if fault.reading is None:
            ranks = self._find_ranks(self._gpus[fault.node])
            self._send(p.HostLost(ranks, "lost"))
        self._watch(fault.node)

    def _end(self, fault: Fault) -> None:
        if (gpu := self._active.pop(fault, None)) is not None:
            self.outcome.people += 1
            tracker = self._trackers[fault.node]
            tracker.set_bindings(replace(tracker.bindings, released={gpu: self.now} if fault.reading else {}))
            self._watch(fault.node)

    def _watch(self, node: str) -> None:
        for delay_s in POLLS_S:
            self._later(delay_s, self._poll, node)

    def _poll(self, node: str) -> None:
        tracker, repairs, gpus = self._trackers[node], self._repairs[node], self._gpus[node]
        for gpu in gpus:
            reading = HEALTHY | next((f.reading or {} for f, hit in self._active.items() if hit == gpu), {})
            tracker.gpu_record(gpu).observer.observe(reading, self.now)
            repairs.on_reading(gpu, reading, self.now)
        tracker.correlate_gpus(gpus, self.now)
        repairs.tick(self.now)
        for one in tracker.evaluate(self.now, self.now):
            ranks, kind = self._find_ranks([str(one.target)]), p.VerdictKind(one.verdict)
            self._send(p.TelemetryVerdict(str(one.target), ranks, kind, one.act, one.reason, self.now))
        for gpu in repairs.find_due():
            if (last := tracker.state.get_record(gpu).history.repair) is None or self.now > last.at + RESET_S:
                repairs.on_requested(gpu, self.now)
                self._later(RESET_S, self._reset, gpu)
        up = [name for name in self._gpus if name not in self._active.values()]
        listed = [
            one for name in up for one in assess_fitness(self._trackers[name], self._gpus[name], self._gpus[name])
        ]
        self._send(p.GpusSeen(tuple(p.GpuSeen(g.uuid, g.fit, verdict=p.VerdictKind(g.verdict)) for g in listed)))

    def _reset(self, gpu: str) -> None:
        self._active = {f: hit for f, hit in self._active.items() if hit != gpu or f.end - f.start > HOUR_S}
        self._repairs[gpu_node(gpu)].on_answer(gpu, None, self.now)
        self._watch(gpu_node(gpu))

    def _find_ranks(self, gpus: Sequence[str]) -> tuple[p.Identity, ...]:
        core, pool = self._controller.core, self._controller.capacity.gpus
        on_gpus = (record.identity for record in core.ranks if pool.assigned(record.rank)[0] in gpus)
        return tuple(filter(core.is_current, on_gpus))

    def _send(self, event: p.Event) -> None:
        self._execute(self._controller.handle(event, self.now))

    def _execute(self, actions: Iterable[p.Action]) -> None:
        core = self._controller.core
        for action in actions:
            reply = partial(self._later, 0.0, self._send)
            match action:
                case p.StartRank(rank, incarnation):
                    self._later(START_S, self._on_started, action, (rank, incarnation))
                case p.Quiesce(rank, epoch):
                    reply(p.RankQuiesced(*core.ranks[rank].identity, epoch))
                case p.Fence(rank, epoch):
                    reply(p.RankFenced(*core.ranks[rank].identity, epoch, self._maps[rank]))
                case p.Regroup(rank, epoch):
                    self._maps[rank] = (tuple(action.placement.expert_maps[rank][0].tolist()),)
                    reply(p.RankRegrouped(*core.ranks[rank].identity, epoch, {}))
                case p.StartFrontend():
                    reply(p.FrontendReady())
                case p.Publish(view) if view.serving:
                    reply(p.FrontendSynced(view.epoch, 0, 0, 0, 0, 0))
                    reply(p.FrontendMoved(view.epoch, tuple(incarnation for _, incarnation in view.draining)))
                case p.RecoveryDone():
                    self.outcome.lost_s += PAUSE_S
                case p.RecordEvent("hold_over"):
                    self.outcome.requests_lost += self._policy.target * REQUESTS_PER_RANK

    def _on_started(self, action: p.StartRank, identity: p.Identity) -> None:
        if self._controller.core.is_current(identity):
            placement = plan_initial(EXPERTS, 1, action.members, action.slots)
            self._maps[action.rank] = (tuple(placement.expert_maps[action.rank][0].tolist()),)
            self._send(p.RankReady(*identity, 1, self._maps[action.rank]))


@dataclass
class YearReport(Report):
    rows: list[dict[str, Any]] = field(default_factory=list)

    def thresholds(self) -> list[Threshold]:
        label = "{nodes} nodes without a spare: lost capacity / that of a fixed group".format_map
        return [
            at_most(label(row), 1 / 3, row["lost_%"][0] / row["lost_%"][1]) for row in self.rows if not row["spares"]
        ]

    def tables(self) -> list[Table | str]:
        table = Table(*self.rows[0], title="means of all groups: elastic / fixed") if self.rows else Table()
        for nodes, spares, *pairs in (row.values() for row in self.rows):
            table.add_row(str(nodes), str(spares), *(f"{ours:.2f} / {fixed:.2f}" for ours, fixed in pairs))
        return [table]


async def replay(report: YearReport, faults: Sequence[Fault], sizes: Sequence[int]) -> None:
    fleet = sorted({fault.node for fault in faults})
    fleet += [f"faultless-{number}" for number in range(FLEET - len(fleet))]
    random.Random(0).shuffle(fleet)
    span_s = max(fault.end for fault in faults)
    for size, spares in itertools.product(sizes, (0, 1)):
        outcomes = []
        for nodes in itertools.batched(fleet[: len(fleet) - len(fleet) % (size + spares)], size + spares):
            own = [fault for fault in faults if fault.node in nodes]
            await asyncio.sleep(0)  # lets a signal end the run
            with tempfile.TemporaryDirectory() as directory:
                outcomes.append((ElasticGroup(own, nodes, size, Path(directory)).run(), replay_fixed(own, nodes, size)))
        row: dict[str, Any] = {"nodes": size, "spares": spares}
        for title, name, scale in (
            ("lost_%", "lost_s", 100 / span_s),
            *((n, n, 1) for n in ("requests_lost", "people")),
        ):
            row[title] = [
                scale * sum(getattr(pair[side], name) for pair in outcomes) / len(outcomes) for side in (0, 1)
            ]
        report.rows.append(row)
        log_progress(f"  {row}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("fault_year", __doc__)
    parser.add_argument("trace", type=Path, metavar="TRACE")
    parser.add_argument("--nodes", type=int, nargs="+", default=[4, 8], metavar="N", help="group sizes (default: 4 8)")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), YearReport()
    return run_benchmark(report, replay(report, read_faults(args.trace), args.nodes), args.json)


if __name__ == "__main__":
    raise SystemExit(main())
