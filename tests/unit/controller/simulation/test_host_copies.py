"""Host copies in the simulated cluster: they are evicted, deleted and lost with their pod, among all other faults."""

import os
from collections import Counter
from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import Source, single_copies
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation import world as simulation
from tests.unit.controller.simulation.cluster import FaultyCluster, Pod
from tests.unit.controller.simulation.faults import HORIZON

SCHEDULES = int(os.environ.get("SIM_SCHEDULES", "1000")) // 5


class CopyingCluster(FaultyCluster):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.deleted: set[tuple[str, tuple[int, int]]] = set()  # (node, copy)
        for _ in range(self.rng.randint(0, 3)):
            self.later(self.rng.uniform(1.0, HORIZON), self.delete_copies)

    def make_deployment(self, seed: int) -> Policy:
        return replace(super().make_deployment(seed), host_copies=True)

    def delete_copies(self) -> None:
        if nodes := [node for node, copies in self.stored.items() if copies]:
            node = self.rng.choice(nodes)
            gone = self.rng.sample(sorted(self.stored[node]), self.rng.randint(1, len(self.stored[node])))
            self.stored[node].difference_update(gone)
            self.deleted.update((node, copy) for copy in gone)
            self.dispatch(p.CopiesDropped(tuple(gone), len(gone), node, low_memory=self.rng.random() < 0.5))

    def remove(self, pod: Pod) -> dict[str, bool]:
        gpus = super().remove(pod)
        self.stored.pop(pod.name, None)
        self.dispatch(p.CopiesListed((), pod.name))
        return gpus

    def dispatch(self, event: p.Event, *, genuine: bool = False) -> None:
        super().dispatch(event, genuine=genuine)
        if self.exit is not None or not self.supervisors.is_running:
            return
        for node, known in self.controller.experts.host_copies.items():
            if vanished := known - self.stored[node] if isinstance(event, p.RankStored) else None:
                # The report of a deletion overtook that of the write, which the node's `CopyStore` then corrects.
                assert self.deleted.issuperset((node, copy) for copy in vanished), f"{node} never had {vanished}"
                super().dispatch(p.CopiesDropped(tuple(sorted(vanished)), 0, node, low_memory=False))

    def check_end(self) -> None:
        super().check_end()
        if self.exit is not None or self.poison.has_acted:
            return
        experts = self.controller.experts
        for node, known in experts.host_copies.items():
            assert known <= self.stored[node], f"relies on copies that {node} does not have"
        if self.controller.core.phase is Phase.SERVING:
            ranks_per_node = Counter(self.processes[rank].node for rank in experts.placement.ranks)
            for rank, layer, _, expert in single_copies(experts.placement):
                node = self.processes[rank].node
                assert ranks_per_node[node] == 1 or (layer, expert) in experts.copies_on(node), "a copy is never made"


@pytest.mark.skipif("SIM_SEED" not in os.environ, reason="set SIM_SEED to replay one schedule")
def test_one_schedule() -> None:
    simulation.run(int(os.environ["SIM_SEED"]), trace=True, kind=CopyingCluster)


@pytest.mark.skipif("SIM_SEED" in os.environ, reason="SIM_SEED replays one schedule only")
def test_schedules() -> None:
    sources, deleted = set(), 0
    for seed in range(SCHEDULES):
        world = simulation.run(seed, kind=CopyingCluster)
        sources |= {load.source for _, entry in world.trace if isinstance(entry, p.Regroup) for load in entry.loads}
        deleted += len(world.deleted)
    assert SCHEDULES < 200 or (sources == {Source.HOST, Source.CHECKPOINT} and deleted)
