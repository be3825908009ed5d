"""The simulation with worker pods: agents that stop and join, a Deployment that replaces them, and a disruption budget.

The head usually has no GPU. A new pod may get its predecessor's name, its GPUs, both or neither.
"""

from dataclasses import dataclass, replace
from itertools import count
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node, gpu_uuid
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.placement import slots_per_rank
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation.faults import HORIZON, Faults
from tests.unit.controller.simulation.invariants import Process
from tests.unit.controller.simulation.serving import Serving
from tests.unit.controller.simulation.world import World

POLL_S = 0.1


@dataclass(eq=False)
class Pod:
    name: str
    stop_by: float | None = None  # set by SIGTERM
    announced: bool = False  # the current controller has received `NodeLeaving`


class Cluster(World):
    drain_timeouts_s: tuple[float, ...] = (30.0,)

    def make_deployment(self, seed: int) -> Policy:
        policy, rng = super().make_deployment(seed), self.rng
        self.ranks_per_node, nodes, self.spares = rng.randint(1, 2), rng.randint(2, 3), rng.randint(0, 1)
        ranks, self.serial = nodes * self.ranks_per_node, count()
        names = [f"node{next(self.serial)}" for _ in range(nodes + self.spares)]
        self.pods = {name: Pod(name) for name in names}  # those that have joined
        self.replicas = len(names)
        self.gpus = {gpu: True for name in names for gpu in self.new_gpus(name)}
        self.uuids, self.unlisted = list(self.gpus), False
        self.evicted_for: set[str] = set()
        self.evicting: str | None = None  # the current controller awaits a response for this node
        slots = slots_per_rank(policy.experts, ranks, rng.choice((self.ranks_per_node, (ranks + 1) // 2)))
        return replace(policy, target=ranks, slots=slots, max_ranks=ranks + 2, replace_nodes=True, survive_nodes=1)

    def new_gpus(self, name: str) -> list[str]:
        return [f"GPU-w{next(self.serial)}@{name}" for _ in range(self.ranks_per_node * self.shards)]

    def make_pool(self) -> GpuPool:
        return GpuPool(self.gpus, 1, 0.3, self.barred, self.shards)

    def running_on(self, node: str) -> list[Process]:
        return [process for process in self.processes.values() if process.node == node and process.alive]

    def is_ready(self, pod: Pod) -> bool:
        is_up = pod.stop_by is None and self.supervisors.is_running
        return is_up and self.controller.node_unready_reason(pod.name) is None

    def may_evict(self, pod: Pod) -> bool:
        """Apply a budget of one unavailable pod, with the default policy `IfHealthyBudget`."""
        return sum(self.is_ready(other) for other in self.pods.values() if other is not pod) >= self.replicas - 1

    # Pods

    def terminate(self, pod: Pod, *, replaced: bool = True) -> None:
        """Send SIGTERM to an agent. Its successor starts at once on another node, or later on the same one."""
        if self.pods.get(pod.name) is not pod or pod.stop_by is not None:
            return
        self.trace.append((self.now, f"SIGTERM to {pod.name}"))
        pod.stop_by = self.now + self.rng.choice(self.drain_timeouts_s)
        same_node = replaced and self.rng.random() < 0.6
        if replaced and not same_node:
            self.create_pod()
        self.announce(pod)
        self.later(POLL_S, self.wait_for_ranks, pod, same_node)

    def announce(self, pod: Pod) -> None:
        if self.pods.get(pod.name) is pod and pod.stop_by is not None and self.supervisors.is_running:
            self.accused |= {process.identity for process in self.running_on(pod.name)}
            pod.announced = True
            self.dispatch(p.NodeLeaving(pod.name, max(pod.stop_by - self.now, 0.0)))

    def wait_for_ranks(self, pod: Pod, same_node: bool) -> None:
        assert pod.stop_by is not None
        if self.running_on(pod.name) and self.now < pod.stop_by:
            return self.later(POLL_S, self.wait_for_ranks, pod, same_node)
        gpus = self.remove(pod)
        if same_node:
            name = pod.name if self.rng.random() < 0.7 else f"node{next(self.serial)}"
            self.create_pod(name, gpus if self.rng.random() < 0.7 else None)

    def remove(self, pod: Pod) -> dict[str, bool]:
        """End an agent with its ranks, and return its GPUs."""
        self.trace.append((self.now, f"{pod.name} is gone"))
        for process in self.running_on(pod.name):
            self.kill(process, "with its agent")
        lost = {process.identity for process in self.processes.values() if process.node == pod.name} - self.dead
        if lost:
            self.dispatch(p.HostLost(tuple(sorted(lost)), f"node {pod.name} was lost"))
        del self.pods[pod.name]
        gpus = {gpu: self.gpus.pop(gpu) for gpu in tuple(self.gpus) if gpu_node(gpu) == pod.name}
        self.faults.report_gpus()
        return gpus

    def create_pod(self, name: str | None = None, gpus: dict[str, bool] | None = None) -> None:
        name = name or f"node{next(self.serial)}"
        self.later(self.rng.uniform(0.01, 2.0), self.join, name, gpus or dict.fromkeys(self.new_gpus(name), True))

    def join(self, name: str, gpus: dict[str, bool]) -> None:
        self.trace.append((self.now, f"{name} joins"))
        self.pods[name] = Pod(name)
        self.gpus |= {f"{gpu_uuid(gpu)}@{name}": fit for gpu, fit in gpus.items()}
        self.faults.report_gpus()

    def break_gpu(self, gpu: str) -> None:
        self.gpus[gpu] = False
        for process in tuple(self.processes.values()):
            if gpu in process.gpus:
                self.kill(process, "its GPU failed")
        self.faults.report_gpus()

    def evict(self, requester: Controller, pod: Pod, gpus: set[str]) -> None:
        accepted = self.may_evict(pod) and self.rng.random() < 0.9
        if not accepted:
            self.evicted_for -= gpus
        if self.controller is requester:
            self.evicting = None
            self.dispatch(p.NodeReplacement(pod.name, accepted, "" if accepted else "the disruption budget"))
        if accepted:
            self.later(self.latency(), self.terminate, pod)

    # Invariants

    def on_failover(self, snapshot: p.ControllerSnapshot, alive: set[p.Identity], controller: Controller) -> None:
        super().on_failover(snapshot, alive, controller)
        self.evicting = None
        for pod in self.pods.values():
            pod.announced = False
            self.later(self.rng.uniform(0.0, 0.5), self.announce, pod)

    def check_action(self, action: p.Action) -> None:
        super().check_action(action)
        match action:
            case p.StartRank():
                nodes = set(map(gpu_node, action.gpus))
                assert len(nodes) == 1, f"the shards are on {nodes}"
                assert nodes == {""} or not self.pods[nodes.pop()].announced, "starts a rank on a leaving node"
            case p.LeaveRefused(node):
                staying = [
                    q for q in self.processes.values() if q.node != node and q.identity in self.served - self.dead
                ]
                assert len(staying) < self.policy.min_ranks, "refuses although the other ranks hold every expert"
                self.pods[node].stop_by = self.now
            case p.ReplaceNode(node, gpus):
                uuids = set(map(gpu_uuid, gpus))
                assert uuids and uuids.isdisjoint(self.evicted_for), f"a second eviction for {gpus}"
                assert self.snapshot is not None and uuids <= set(self.snapshot.evicted_for), (
                    "a failover would repeat it"
                )
                assert self.evicting is None, "two evictions at once"
                assert self.controller.automation_enabled and not self.controller.stop_requested
                self.evicted_for |= uuids
                self.evicting = node
                self.later(self.latency(), self.evict, self.controller, self.pods[node], uuids)

    def check_end(self) -> None:
        super().check_end()
        if self.exit is not None or self.poison.has_acted:
            return
        assert not self.controller.capacity.gpus.leaving_nodes, "a node that is gone still counts as leaving"
        if self.controller.core.phase is Phase.SERVING:
            unready = {name: self.controller.node_unready_reason(name) for name in self.pods}
            assert sum(map(bool, unready.values())) <= 1, f"no pod could be evicted: {unready}"
        if self.controller.automation_enabled:
            assert self.snapshot is not None
            bad = {
                gpu_node(g) for g, fit in self.gpus.items() if not fit and gpu_uuid(g) not in self.snapshot.evicted_for
            }
            assert all(map(self.running_on, bad - {""})), f"an idle pod with a bad GPU is never evicted: {bad}"


class ClusterFaults(Faults):
    world: Cluster

    def schedule(self) -> None:
        super().schedule()
        at = 0.0
        for _ in range(self.rng.randint(1, 4)):
            is_burst = at and self.rng.random() < 0.4
            at = min(at + self.rng.uniform(0.0, 0.3), HORIZON) if is_burst else self.rng.uniform(0.05, HORIZON)
            kinds = (self.drain_node, self.drain_node, self.drain_node, self.power_off, self.fail_gpu, self.fail_gpu)
            self.world.later(at, self.inject, self.rng.choice(kinds))
            if self.rng.random() < 0.5:  # something else happens at almost the same time
                other = self.rng.choice((self.command, self.verdict, self.break_rank, self.world.supervisors.die))
                self.world.later(max(at + self.rng.uniform(-0.1, 0.3), 0.05), self.inject, other)
        if self.rng.random() < 0.2:  # when an eviction may be due
            self.world.later(self.rng.uniform(10.0, 10.0 + HORIZON), self.world.supervisors.die)

    def any_pod(self) -> Pod | None:
        pods = [pod for pod in self.world.pods.values() if pod.stop_by is None]
        return self.rng.choice(pods) if pods else None

    def drain_node(self) -> None:
        if pod := self.any_pod():
            self.world.terminate(pod)
            self.world.later(self.rng.uniform(0.0, 1.0), self.world.announce, pod)

    def power_off(self) -> None:
        if pod := self.any_pod():
            self.world.create_pod(self.rng.choice((pod.name, None)), self.world.remove(pod))

    def fail_gpu(self) -> None:
        if self.world.gpus:
            self.world.break_gpu(self.rng.choice(list(self.world.gpus)))

    def report_gpus(self, gone: str | None = None) -> None:
        """An agent never reports an empty list, which would mean that its node is gone."""
        is_last = gone and sum(gpu_node(gpu) == gpu_node(gone) for gpu in self.world.gpus) == 1
        super().report_gpus(None if is_last else gone)


class FaultyCluster(Cluster):
    """Drains, node losses and GPU failures, among all other faults."""

    drain_timeouts_s = (0.5, 1.2, 5.0, 5.0)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.faults = ClusterFaults(self)


class NoFaults(Faults):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.traps, self.outage, self.bad_device = {}, (0.0, 0.0), None

    def schedule(self) -> None:
        pass


class StaticExperts(Serving):
    def move_experts(self, group: list[Process]) -> None:
        """Random swaps would undo the redundancy across nodes."""


class HealthyCluster(Cluster):
    """Only the fault of a subclass occurs. Every group change is then lossless, and the full group returns."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.faults, self.serving = NoFaults(self), StaticExperts(self)
        self.error_rate, self.supervisors.trap = 0.0, None
        self.poison.request = None

    def make_deployment(self, seed: int) -> Policy:
        return replace(super().make_deployment(seed), respread=True)

    def terminate(self, pod: Pod, *, replaced: bool = True) -> None:
        members = list(map(self.process_of, self.members[self.epoch]))
        staying = [process for process in members if process and process.node != pod.name]
        is_idle = len(staying) == len(members)
        assert is_idle or len(members) == self.policy.target, "a pod may go before the previous one's ranks are back"
        has_replicas = len(members) * self.policy.slots >= 2 * self.policy.experts
        for layer in range(self.layers if has_replicas else 0):
            held = {expert for process in staying for expert in process.expert_map[layer]}
            assert held >= set(range(self.policy.experts)), "a pod may go before the experts have their replicas"
        super().terminate(pod, replaced=replaced)

    def check_action(self, action: p.Action) -> None:
        super().check_action(action)
        assert not isinstance(action, p.LeaveRefused)
        assert self.controller.status is not Status.UNAVAILABLE

    def check_end(self) -> None:
        super().check_end()
        assert self.controller.status is Status.OK, self.controller.reason
        assert len(self.pods) == self.replicas and all(map(self.is_ready, self.pods.values()))


class Rollout(HealthyCluster):
    """Every pod is replaced as soon as the readiness of the others allows, with or without a surge pod."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.surge = self.rng.random() < 0.5
        self.quiesced: set[int] = set()  # epochs
        if self.rng.random() < 0.3:
            self.later(0.01, self.dispatch, p.AutomationSwitched(False))
        if self.surge:
            self.create_pod()
        self.later(POLL_S, self.roll, list(self.pods.values()))

    def roll(self, old: list[Pod]) -> None:
        if sum(map(self.is_ready, self.pods.values())) >= self.replicas + self.surge:
            pod = old.pop(self.rng.randrange(len(old)))
            self.terminate(pod, replaced=bool(old) or not self.surge)
        if old:
            self.later(self.latency(), self.roll, old)

    def observe(self, event: Any, genuine: bool) -> None:
        super().observe(event, genuine)
        assert not isinstance(event, p.HostLost | p.RankFault), f"the drain failed: {event}"
        if isinstance(event, p.RankQuiesced):
            self.quiesced.add(event.epoch)

    def check_action(self, action: p.Action) -> None:
        super().check_action(action)
        match action:
            case p.Fence():
                assert action.epoch - 1 in self.quiesced, "a step was aborted"
            case p.Regroup():
                assert not action.loads, "an expert was lost"
            case p.KillRank():
                assert not self.processes[action.rank].requests, "a rank leaves with requests"
            case p.ReplaceNode():
                raise AssertionError("evicts a healthy pod")


class GpuFailure(HealthyCluster):
    """A GPU fails for good. Its ranks move to the spare pod, and its own pod is evicted exactly once."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.failed = self.rng.choice(self.uuids)
        if not self.spares:
            self.replicas += 1
            self.later(self.rng.uniform(0.0, 20.0), self.create_pod)
        self.later(self.rng.uniform(3.0, HORIZON), self.break_gpu, self.failed)

    def make_deployment(self, seed: int) -> Policy:
        return replace(super().make_deployment(seed), restore=True)

    def check_end(self) -> None:
        super().check_end()
        assert self.evicted_for == {gpu_uuid(self.failed)}
