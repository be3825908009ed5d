"""Leader election among head pods through a Lease, and the pod labels that the Services select.

Unlike in client-go, a leader that cannot renew keeps leading. That is safe because agents obey only the highest term,
and it means that an outage of the API server stops only failover. If the outage is the leader's alone, standbys learn
from its health port that it still serves. That answer can only delay an election, so safety does not depend on it.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from elastic_daemon.cluster.kubernetes import decisions
from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient, get_own_pod_name
from elastic_daemon.cluster.kubernetes.decisions import LEASE_LABEL, Lease, Observation, Pod, PodPatch, ServingLeader
from elastic_daemon.cluster.kubernetes.leader_probe import ask_leader
from elastic_daemon.telemetry.events import EventLog

RENEW_INTERVAL_S = 1.0
POLL_INTERVAL_S = 0.5
RETRY_INTERVAL_S = 0.1
HANDOVER_TIMEOUT_S = 3.0
"""How long `redirect_clients` and `release` keep trying."""


async def read_served_commit(lease: str, config: str) -> str:
    """Return `decisions.get_served_commit`, or "" if the API server is away."""
    async with contextlib.aclosing(KubernetesClient()) as client:
        try:
            pods = await client.list_pods(f"{LEASE_LABEL}={lease}")
            return decisions.get_served_commit(config, await client.read_lease(lease), pods)
        except ApiFailure:  # the agents name the commit too, after the election
            return ""


class LeaderElection:
    def __init__(
        self,
        lease: str,
        holder: str,
        events: EventLog,
        resume: tuple[str, int] | None = None,
        *,
        pod: str | None = None,
        client: KubernetesClient | None = None,
        ask: Callable[[tuple[str, int]], Awaitable[ServingLeader | None]] = ask_leader,
    ) -> None:
        """`holder` is unique to a master process. `resume` is what `wait_until_leader` gave its previous supervisor,
        so that this one leads without waiting for the API server, and learns if it was deposed in between."""
        self._name, self._events = lease, events
        self._pod = pod or get_own_pod_name()
        self._identity = decisions.make_identity(self._pod, holder)
        self._client = client or KubernetesClient()
        self._ask = ask
        self.model: str | None = None  # for the Lease, once this head commands ranks
        self._leadership = resume
        self._deposition_reason: str | None = None
        self._highest_term = 0
        self._observation: Observation | None = None
        self._last_read = Lease(), -math.inf  # as a standby, with the time at which the read began
        self._asking: asyncio.Task[None] | None = None
        self._leader_served_at = -math.inf
        self._overdue_lease: Lease | None = None  # the last one that was reported
        self._redirecting = False
        self._clients_pod: str | None = None  # the standby that has the clients' label alone
        self._releasing = False
        self._failing = False
        self._lock = asyncio.Lock()
        self._elected, self._deposed = asyncio.Event(), asyncio.Event()
        if resume is not None:
            self._elected.set()

    async def run(self) -> None:
        """Campaign, renew and reconcile the labels, until deposed or released."""
        try:
            while not (self._releasing or self._deposed.is_set()):
                succeeded = await self._step()
                await asyncio.sleep(RENEW_INTERVAL_S if succeeded and self._leadership else POLL_INTERVAL_S)
        finally:
            if self._asking is not None:
                self._asking.cancel()

    @property
    def leader(self) -> ServingLeader | None:
        """This head, if it leads as far as it knows."""
        if self._leadership is None or self._releasing or self._deposed.is_set():
            return None
        return ServingLeader(self._pod, self._leadership[1])

    def get_refusal_cutoff(self, now: float) -> float | None:
        """Return `decisions.get_refusal_cutoff`, or None once this head is elected."""
        return None if self._elected.is_set() else decisions.get_refusal_cutoff(self._identity, *self._last_read, now)

    async def wait_until_leader(self) -> tuple[str, int]:
        """Return the Lease's uid and the term. Terms keep rising if the Lease is deleted, while a head pod remains."""
        await self._elected.wait()
        assert self._leadership is not None
        return self._leadership

    async def wait_until_deposed(self) -> str:
        await self._deposed.wait()
        assert self._deposition_reason is not None
        return self._deposition_reason

    async def redirect_clients(self) -> bool:
        """Move the clients' label to a ready standby. Return False if there is none, or the API server is away.

        If that standby fails later, `run` moves the label to another one, or back.
        """
        if self._leadership is not None:
            self._redirecting = True
            await self._step_with_retries()
        return self._clients_pod is not None and not self._deposed.is_set()

    async def release(self) -> None:
        """Free the Lease if this head holds it. If that fails, it expires. A standby may have just acquired it."""
        self._releasing = True
        await self._step_with_retries()

    async def aclose(self) -> None:
        await self._client.aclose()

    async def _step_with_retries(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HANDOVER_TIMEOUT_S):
                while not await self._step():
                    await asyncio.sleep(RETRY_INTERVAL_S)

    async def _step(self) -> bool:
        """Run one round, and return whether all of its calls succeeded."""
        async with self._lock:
            try:
                if self._releasing:
                    await self._free_lease()
                elif self._leadership is None:
                    await self._stand_by()
                elif not self._deposed.is_set():
                    await self._lead(self._leadership[1])
            except ApiFailure as failure:
                self._observation = None  # the leader may be failing too, so it gets a full duration again
                if failure.status not in (404, 409) and not self._failing:  # those mean that another write came first
                    self._failing = True
                    self._events.record("kubernetes_api_failed", {"reason": str(failure)})
                return False
        if self._failing:
            self._failing = False
            self._events.record("kubernetes_api_recovered", {})
        return True

    async def _list_heads(self) -> list[Pod]:
        """Call this before reading the Lease. A patch then fails if a later leader has touched the pod."""
        return await self._client.list_pods(f"{LEASE_LABEL}={self._name}")

    async def _read_lease(self, pods: Sequence[Pod]) -> Lease:
        lease = await self._client.read_lease(self._name)
        self._highest_term = max(self._highest_term, lease.term, *(pod.term for pod in pods))
        return lease

    async def _stand_by(self) -> None:
        pods = await self._list_heads()
        asked_at = (clock := asyncio.get_running_loop().time)()
        lease = await self._read_lease(pods)
        self._last_read = lease, asked_at
        seen = self._observation = decisions.observe(self._observation, lease, clock(), self._leader_served_at)
        claim = decisions.campaign(self._identity, seen, pods, self._highest_term)
        if claim is None or self._releasing:
            leader = decisions.find_leader_to_ask(self._pod, seen, pods)
            if leader is not None and (self._asking is None or self._asking.done()):
                # In the background, so that a silent leader does not delay the claim.
                self._asking = asyncio.create_task(self._ask_leader(leader, lease))
            return await self._apply(decisions.plan_standby_patches(self._pod, lease, pods))
        claim = await self._client.write_lease(self._name, claim)
        assert claim.uid is not None
        self._leadership = claim.uid, claim.term
        self._events.record("leader_elected", {"lease": self._name, "term": claim.term, "previous": lease.holder})
        self._elected.set()
        await self._apply(decisions.plan_leader_patches(self._name, claim, pods))

    async def _ask_leader(self, pod: Pod, lease: Lease) -> None:
        asked_at, expected = asyncio.get_running_loop().time(), ServingLeader(pod.name, self._highest_term)
        if pod.health_address is None or await self._ask(pod.health_address) != expected:
            return
        self._leader_served_at = asked_at
        if lease != self._overdue_lease:
            self._overdue_lease = lease
            self._events.record("lease_overdue", {"lease": self._name, "pod": pod.name, "term": expected.term})

    async def _lead(self, term: int) -> None:
        try:
            pods = await self._list_heads()
        except ApiFailure:  # an overloaded API server rejects lists first, which must not cost the Lease
            await self._renew(term, None)
            raise
        if (lease := await self._renew(term, pods)) is None:
            return
        await self._apply(decisions.plan_leader_patches(self._name, lease, pods))
        if lease.successor != self._clients_pod:
            self._clients_pod = lease.successor
            self._events.record("clients_redirected", {"pod": lease.successor or self._pod})

    async def _renew(self, term: int, pods: Sequence[Pod] | None) -> Lease | None:
        """Return the renewed Lease, or None if this head is deposed."""
        lease = await self._read_lease(pods or ())
        if reason := decisions.get_deposition_reason(self._identity, term, lease, self._highest_term):
            self._deposition_reason = reason
            self._events.record("leader_deposed", {"lease": self._name, "term": term, "reason": reason})
            self._deposed.set()
            return None
        successor = lease.successor if lease.holder == self._identity else self._clients_pod
        if pods is not None and (self._redirecting or successor is not None):
            successor = decisions.choose_successor(self._pod, pods, successor)
        renewed = decisions.renew(self._identity, term, lease, successor)
        return await self._client.write_lease(self._name, replace(renewed, model=self.model or lease.model))

    async def _free_lease(self) -> None:
        lease = await self._read_lease(())
        if lease.holder == self._identity:
            await self._client.write_lease(self._name, replace(lease, holder=None))
            self._events.record("lease_released", {"lease": self._name, "successor": lease.successor})

    async def _apply(self, patches: Sequence[PodPatch]) -> None:
        for patch in patches:
            await self._client.patch_pod(patch)
