"""Who may write the Lease, which pod gets which label, and whose clients may wait. Without I/O or a clock."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

LEASE_LABEL = "elastic-daemon/lease"
"""Set by the chart on all head pods. The value of each of the three labels is the Lease's name."""
LEADER_LABEL = "elastic-daemon/leader"
CLIENTS_LABEL = "elastic-daemon/clients"
TERM_ANNOTATION = "elastic-daemon/term"
DELETION_COST_ANNOTATION = "controller.kubernetes.io/pod-deletion-cost"
LEADER_DELETION_COST = "1000"

LEASE_DURATION_S = 7
SUCCESSOR_PRIORITY_S = 2.0
"""If the leader dies in a handover, other standbys wait this much longer than the one that already has the clients."""
MAX_COUNTED_GAP_S = 1.5
"""A longer gap between two reads counts only this much, because the API server may have been down in it."""
ASK_LEADER_AFTER_S = 2.0
"""A standby asks the leader itself after two missed renewals, so the answer is in long before the Lease expires."""
MAX_READ_AGE_S = 5.0
"""Clients wait at a standby only while its last read of the Lease is this recent. That allows for one failed round."""


@dataclass(frozen=True)
class Lease:
    """The Lease object. Without a `uid` it does not exist. `successor` is the pod that a handover goes to.

    `model` is what the ranks serve, from `describe_model`.
    """

    uid: str | None = None
    version: str | None = None
    holder: str | None = None
    term: int = 0
    duration_s: int = LEASE_DURATION_S
    successor: str | None = None
    model: str | None = None


@dataclass(frozen=True)
class Pod:
    """`health_address` is the IP address and the container port named `health`, if the pod has both."""

    name: str
    uid: str = ""
    version: str = ""
    node: str | None = None
    created_at: float = 0.0
    running: bool = True
    ready: bool = True
    terminating: bool = False
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    health_address: tuple[str, int] | None = None

    @property
    def available(self) -> bool:
        return self.ready and not self.terminating

    @property
    def term(self) -> int:
        text = self.annotations.get(TERM_ANNOTATION, "")
        return int(text) if text.isdecimal() else 0


@dataclass(frozen=True)
class PodPatch:
    """Changes that apply only if the pod still has the version that was read. None removes a key."""

    pod: Pod
    labels: Mapping[str, str | None]
    annotations: Mapping[str, str | None]


@dataclass(frozen=True)
class Observation:
    """For how long a standby has seen `lease` unchanged. As in client-go, the times in the Lease are not trusted."""

    lease: Lease
    read_at: float
    unchanged_s: float


@dataclass(frozen=True)
class ServingLeader:
    """What a leader says of itself on its health port, for as long as it can serve."""

    pod: str
    term: int


def make_identity(pod: str, holder: str) -> str:
    return f"{pod}_{holder}"  # a pod's name cannot contain an underscore


def get_pod_name(identity: str) -> str:
    return identity.partition("_")[0]


def describe_model(config: str, commit: str) -> str:
    return f"{config}@{commit}"


def get_served_commit(config: str, lease: Lease, pods: Sequence[Pod]) -> str:
    """Return the Hugging Face commit that ranks with the digest `config` serve, or "" if it is unknown.

    A Lease outlives its deployment, so it counts only while a pod remains that one of its leaders has seen.
    """
    served_config, _, commit = (lease.model or "").partition("@")
    return commit if served_config == config and any(pod.term for pod in pods) else ""


def observe(previous: Observation | None, lease: Lease, now: float, leader_served_at: float) -> Observation:
    """`leader_served_at` is when the leader last said that it serves, which counts as a renewal."""
    if previous is None or previous.lease != lease:
        return Observation(lease, now, 0.0)
    unchanged_s = previous.unchanged_s + min(now - previous.read_at, MAX_COUNTED_GAP_S)
    return Observation(lease, now, min(unchanged_s, now - leader_served_at))


def find_leader_to_ask(own_pod: str, seen: Observation, pods: Sequence[Pod]) -> Pod | None:
    """Return the leader's pod if its renewals are overdue, since they may have failed at the API server alone.

    Such a leader cannot move labels either, so it is worth keeping only if both Services select it and no other pod.
    """
    selected = [pod for pod in pods if LEADER_LABEL in pod.labels or CLIENTS_LABEL in pod.labels]
    if seen.unchanged_s < ASK_LEADER_AFTER_S or len(selected) != 1 or (pod := selected[0]).name == own_pod:
        return None
    return pod if LEADER_LABEL in pod.labels and CLIENTS_LABEL in pod.labels else None


def get_refusal_cutoff(identity: str, lease: Lease, asked_at: float, now: float) -> float:
    """Return the time up to which a standby refuses the connections that have arrived. Later ones keep waiting.

    `lease` is from its last read, which began at `asked_at`. A leader names its successor there before it moves the
    clients' label, so a handover cannot have sent a connection that arrived before a read without that name.
    """
    if now - asked_at > MAX_READ_AGE_S:
        return now  # it is still starting, or cannot reach the API server, and so cannot take over
    takes_over = lease.successor == get_pod_name(identity) or lease.holder == identity  # the response was lost
    return -math.inf if takes_over else asked_at


def campaign(identity: str, seen: Observation, pods: Sequence[Pod], highest_term: int) -> Lease | None:
    """Return the Lease that a standby writes to become the leader, or None if it must wait.

    `highest_term` is the highest that it has ever seen, in the Lease or on a pod.
    """
    lease, own_pod = seen.lease, get_pod_name(identity)
    if lease.holder == identity and lease.term == highest_term:
        return lease  # a response was lost, or an earlier supervisor acquired it
    yields = lease.successor != own_pod and any(pod.name == lease.successor and pod.available for pod in pods)
    wait_s: float
    if lease.term < highest_term:  # it was deleted, and the leader gets the time to restore it
        wait_s = LEASE_DURATION_S
    elif lease.holder is None or get_pod_name(lease.holder) == own_pod:  # released, or this pod's previous container
        wait_s = lease.duration_s if yields else 0
    else:
        wait_s = lease.duration_s + (SUCCESSOR_PRIORITY_S if yields else 0)
    if seen.unchanged_s < wait_s:
        return None
    return Lease(lease.uid, lease.version, identity, highest_term + 1, model=lease.model)


def get_deposition_reason(identity: str, term: int, lease: Lease, highest_term: int) -> str | None:
    """Return why the leader of `term` no longer leads, or None. A Lease that is missing or older is written over."""
    if lease.holder not in (None, identity) and lease.term >= term:
        return f"{lease.holder} holds the Lease in term {lease.term}"
    if highest_term > term:
        return f"another head has led in term {highest_term}"
    return None


def renew(identity: str, term: int, lease: Lease, successor: str | None) -> Lease:
    return replace(lease, holder=identity, term=term, duration_s=LEASE_DURATION_S, successor=successor)


def choose_successor(own_pod: str, pods: Sequence[Pod], current: str | None) -> str | None:
    """Keep the current choice, which has clients waiting. Otherwise take the newest, which a rollout will keep."""
    standbys = [pod for pod in pods if pod.available and pod.name != own_pod]
    if not standbys:
        return None
    return max(standbys, key=lambda pod: (pod.name == current, pod.created_at, pod.name)).name


def plan_leader_patches(name: str, lease: Lease, pods: Sequence[Pod]) -> list[PodPatch]:
    """Return the leader's patches. In this order, the clients' Service is never without an endpoint.

    Every pod gets the term. That changes its version, so a delayed patch of an earlier leader fails.
    """
    assert lease.holder is not None
    leader = get_pod_name(lease.holder)
    serving = lease.successor or leader
    patches = (
        _make_patch(
            pod,
            {LEADER_LABEL: name if pod.name == leader else None, CLIENTS_LABEL: name if pod.name == serving else None},
            {
                TERM_ANNOTATION: str(lease.term),
                DELETION_COST_ANNOTATION: LEADER_DELETION_COST if pod.name == leader else None,
            },
        )
        for pod in sorted(pods, key=lambda pod: (pod.name != serving, LEADER_LABEL not in pod.labels))
    )
    return [patch for patch in patches if patch is not None]


def plan_standby_patches(own_pod: str, lease: Lease, pods: Sequence[Pod]) -> list[PodPatch]:
    """Return the patch that removes what a previous container left on a standby's own pod, if there is any."""
    if lease.holder is None or own_pod in (get_pod_name(lease.holder), lease.successor):
        return []
    labels: dict[str, str | None] = {LEADER_LABEL: None}
    if any(CLIENTS_LABEL in pod.labels for pod in pods if pod.name != own_pod):
        labels[CLIENTS_LABEL] = None
    patches = (_make_patch(pod, labels, {DELETION_COST_ANNOTATION: None}) for pod in pods if pod.name == own_pod)
    return [patch for patch in patches if patch is not None]


def plan_worker_patches(pods: Sequence[Pod], rank_nodes: Sequence[str]) -> list[PodPatch]:
    """Make each worker's deletion cost its number of ranks. `rank_nodes` has the node's or pod's name for each rank."""
    costs = ((pod, sum(node in (pod.node, pod.name) for node in rank_nodes)) for pod in pods if not pod.terminating)
    patches = (_make_patch(pod, {}, {DELETION_COST_ANNOTATION: str(cost) if cost else None}) for pod, cost in costs)
    return [patch for patch in patches if patch is not None]


def _make_patch(pod: Pod, labels: Mapping[str, str | None], annotations: Mapping[str, str | None]) -> PodPatch | None:
    labels = {key: value for key, value in labels.items() if pod.labels.get(key) != value}
    annotations = {key: value for key, value in annotations.items() if pod.annotations.get(key) != value}
    return PodPatch(pod, labels, annotations) if labels or annotations else None
