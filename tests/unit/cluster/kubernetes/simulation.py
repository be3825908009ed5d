"""Real `LeaderElection` objects against an API server in memory, on an event loop with a virtual clock."""

from __future__ import annotations

import asyncio
import itertools
import random
import selectors
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from elastic_daemon.cluster.kubernetes.client import TIMEOUT_S, ApiFailure, KubernetesClient
from elastic_daemon.cluster.kubernetes.decisions import CLIENTS_LABEL, LEADER_LABEL, Lease, Pod, PodPatch
from elastic_daemon.cluster.kubernetes.election import LeaderElection
from elastic_daemon.cluster.kubernetes.leader_probe import PROBE_TIMEOUT_S
from elastic_daemon.cluster.standby_backlog import refuse_clients
from elastic_daemon.telemetry.events import EventLog


class VirtualSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "every task waits forever"
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = VirtualSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def simulate(scenario: Callable[[World], Any], seed: int) -> None:
    world = World(seed)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario(world))
    for head in world.started:
        for task in head.tasks:
            assert task.cancelled() or task.result() is None
    assert not world.violations, world.violations


def now() -> float:
    return asyncio.get_running_loop().time()


class World:
    """The API server's objects. It checks the invariants at each write."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.lease = Lease()
        self.pods: dict[str, Pod] = {}
        self.down_until = self.lists_fail_until = 0.0
        self.started: list[Head] = []
        self.holders: dict[tuple[str, int], str] = {}
        self.violations: list[str] = []
        self.endpoint_gaps = 0
        self.ids = map(str, itertools.count(1))

    def start(self, pod: str, holder: str | None = None, resume: tuple[str, int] | None = None) -> Head:
        self.pods.setdefault(pod, Pod(pod, version=next(self.ids), created_at=now(), health_address=(pod, 8001)))
        self.started.append(Head(self, pod, holder or next(self.ids), resume))
        return self.started[-1]

    def change_pod(self, name: str, **changes: Any) -> None:
        self.pods[name] = replace(self.pods[name], version=next(self.ids), **changes)

    def labelled(self, label: str) -> set[str]:
        return {pod.name for pod in self.pods.values() if label in pod.labels}

    @property
    def leaders(self) -> list[Head]:
        return [head for head in self.started if head.alive and head.leadership is not None]

    def is_led_by(self, head: Head) -> bool:
        return self.leaders == [head] and self.labelled(LEADER_LABEL) == self.labelled(CLIENTS_LABEL) == {head.pod}

    def write_lease(self, lease: Lease) -> Lease:
        if lease.version != self.lease.version:
            raise ApiFailure("conflict", 409)
        if lease.term < self.lease.term:
            self.violations.append(f"{lease} lowers the term of {self.lease}")
        self.lease = replace(lease, uid=lease.uid or next(self.ids), version=next(self.ids))
        return self.lease

    def patch_pod(self, head: Head, patch: PodPatch) -> None:
        pod = self.pods.get(patch.pod.name)
        if pod is None or pod.version != patch.pod.version:
            raise ApiFailure("conflict", 409)
        if any(patch.labels.values()) and (head.leadership is None or head.leadership[1] < pod.term):
            self.violations.append(f"{head.pod} set a label after term {pod.term} had reached {pod.name}")
        had_endpoint = self.labelled(CLIENTS_LABEL)
        labels, annotations = {**pod.labels, **patch.labels}, {**pod.annotations, **patch.annotations}
        self.change_pod(pod.name, labels=without_none(labels), annotations=without_none(annotations))
        if had_endpoint and not self.labelled(CLIENTS_LABEL):
            self.endpoint_gaps += 1


def without_none(values):
    return {key: value for key, value in values.items() if value is not None}


class Backlog(deque):
    """When each waiting client has connected. `resets` has how long the others had waited."""

    def __init__(self) -> None:
        super().__init__()
        self.resets: list[float] = []

    def reset_oldest(self) -> None:
        self.resets.append(now() - self.popleft())


class Head:
    """A supervisor, and its connections to the API server and to other heads.

    It reaches nothing until `cut_off_until`, and only lacks the API server until `api_fails_until`.
    """

    def __init__(self, world: World, pod: str, holder: str, resume: tuple[str, int] | None) -> None:
        self.world, self.pod, self.holder = world, pod, holder
        self.alive, self.deposed = True, False
        self.leadership = resume
        self.paused_until = self.cut_off_until = self.api_fails_until = self.loss_rate = 0.0
        self.is_serving, self.backlog, self.events = True, Backlog(), []
        events, client = cast(EventLog, self), cast(KubernetesClient, self)
        self.election = LeaderElection("moe", holder, events, resume, pod=pod, client=client, ask=self._ask)
        jobs = self.election.run(), self._follow(), refuse_clients(self.backlog, self.election.get_refusal_cutoff)
        self.tasks = [asyncio.create_task(job) for job in jobs]

    def record(self, name, fields):
        self.events.append(name)

    async def _follow(self) -> None:
        self.leadership = await self.election.wait_until_leader()
        if self.world.holders.setdefault(self.leadership, self.holder) != self.holder:
            self.world.violations.append(f"the term {self.leadership} has two holders")
        await self.election.wait_until_deposed()
        self.deposed = True
        self.kill()

    def kill(self) -> None:
        self.alive = False
        for task in self.tasks:
            task.cancel()

    async def _delay(self) -> None:
        await asyncio.sleep(self.world.random.uniform(0.001, 0.03))
        while now() < self.paused_until:
            await asyncio.sleep(self.paused_until - now() + 0.001)

    async def _call(self, action: Callable[[], Any], fails_until: float = 0.0) -> Any:
        """A pause can fall before or after the server acts, and the request or the response can be lost."""
        chance = self.world.random.random
        await self._delay()
        fails_until = max(fails_until, self.cut_off_until, self.api_fails_until, self.world.down_until)
        if now() >= fails_until and chance() >= self.loss_rate:
            result = action()
            await self._delay()
            if chance() >= self.loss_rate:
                return result
        await asyncio.sleep(self.world.random.choice((0.0, TIMEOUT_S)))
        raise ApiFailure("no response")

    async def _ask(self, address):
        await self._delay()
        for head in self.world.started:
            if head.alive and head.pod == address[0] and now() >= max(head.cut_off_until, head.paused_until):
                answer = head.election.leader if head.is_serving else None
                await self._delay()
                return answer
        return await asyncio.sleep(PROBE_TIMEOUT_S)

    async def read_lease(self, name):
        return await self._call(lambda: self.world.lease)

    async def write_lease(self, name, lease):
        return await self._call(lambda: self.world.write_lease(lease))

    async def list_pods(self, selector):
        return await self._call(lambda: list(self.world.pods.values()), self.world.lists_fail_until)

    async def patch_pod(self, patch):
        await self._call(lambda: self.world.patch_pod(self, patch))
