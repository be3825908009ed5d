"""Keeps as many agents running on a Ray cluster as `PoolSizer` asks for.

Agents exit with the daemon. If this process exits they keep running, and the next pool finds their actors by name. An
agent that has lost its actor gets a new one.
"""

import re
import socket
import time
import uuid
from dataclasses import dataclass
from typing import Any, Final

import httpx
import ray
import structlog
from ray._private.state import actors
from ray.exceptions import ActorUnavailableError, OutOfMemoryError, RayError, RayTaskError, WorkerCrashedError
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from elastic_daemon.cluster.certificates import CertificateAuthority
from elastic_daemon.cluster.ray.actor import ActorLocation, AgentActor, AgentExit
from elastic_daemon.cluster.ray.agent_dir import has_agent
from elastic_daemon.cluster.ray.discovery import find_cluster_address
from elastic_daemon.cluster.ray.pool_size import GroupReport, PoolSizer
from elastic_daemon.cluster.ray.sidecar import AgentPoolConfig
from elastic_daemon.node.runtime.directory import http_socket_path
from watchdog.system.linux import wait_readable

log = structlog.get_logger(__name__)

NODE_ID_LABEL: Final = "ray.io/node-id"

POLL_INTERVAL_S: Final = 0.5
CONNECT_RETRY_INTERVAL_S: Final = 5.0
REPORT_TIMEOUT_S: Final = 3.0

SCAN_INTERVAL_S: Final = 5.0
"""Interval between scans for nodes that have an agent but no actor."""

NODE_BACKOFF_S: Final = 15.0
"""Delay before a node whose agent exited gets another one. It doubles with each failure."""

MAX_NODE_BACKOFF_S: Final = 600.0

SCHEDULING_TIMEOUT_S: Final = 20.0
"""How long Ray may take to schedule something before its resources are reported as unavailable."""


@dataclass
class _ActorState:
    """An actor and its outstanding call.

    `excluded_nodes` are those that it was told to avoid. `node` is set once it has reported its location, and
    `pinned_node` if it is meant to adopt the agent on that node.
    """

    actor: Any
    pending_call: Any
    created_at: float
    excluded_nodes: frozenset[str] = frozenset()
    node: str | None = None
    pinned_node: str | None = None
    address: str = ""
    wait_logged: bool = False
    stopping: bool = False

    @property
    def is_scheduled(self) -> bool:
        state = actors(self.actor._actor_id.hex())["State"]
        return bool(state not in ("DEPENDENCIES_UNREADY", "PENDING_CREATION"))


class AgentPool:
    def __init__(self, config: AgentPoolConfig) -> None:
        """Raise ConfigError if the hosts key cannot sign certificates."""
        self._config = config
        self._authority = CertificateAuthority(config.key_path)
        self._sizer = PoolSizer(config.max_ranks, config.local_ranks, config.ranks_per_node, config.initial_ranks)
        self._at_limit = False
        self._actors: list[_ActorState] = []
        self._backoff_until: dict[str, float] = {}
        self._next_backoff_s: dict[str, float] = {}
        self._head_node_id = ""
        self._scanned_nodes: set[str] = set()
        self._pending_scans: dict[str, tuple[Any, float]] = {}
        self._next_scan_at = 0.0
        self._scan_due = True

    def run(self) -> None:
        """Run until Ray stops on this node. Raises RayError."""
        self._connect()
        raylet = _connect_raylet()
        self._head_node_id = ray.get_runtime_context().get_node_id()
        reservation, requested_at = self._reserve_head_resources(), time.monotonic()
        for name in ray.util.list_named_actors():  # left by the previous pool
            actor = ray.get_actor(name)
            self._actors.append(_ActorState(actor, actor.settle.remote(), time.monotonic()))
        while not wait_readable(raylet, POLL_INTERVAL_S):
            for state in tuple(self._actors):
                if _is_ready(state.pending_call):
                    self._on_actor_reply(state)
            self._scan_nodes()
            self._collect_scans()
            self._drop_unschedulable()
            self._resize()
            if reservation is not None and time.monotonic() - requested_at > SCHEDULING_TIMEOUT_S:
                if not _is_ready(reservation):
                    log.warning(
                        "ray_reservation_failed", reason="this node has too few free resources for --local-ranks"
                    )
                reservation = None

    def _connect(self) -> None:
        logged = None
        while True:
            try:
                ray.init(
                    address=find_cluster_address(),
                    namespace=f"elastic-daemon-{self._config.head_address}",
                    log_to_driver=False,
                    logging_level="error",
                )
                return log.info("ray_joined", address=ray.get_runtime_context().gcs_address)
            except (ConnectionError, RuntimeError, RayError) as error:
                if str(error) != logged:
                    logged = str(error)
                    log.warning("ray_out_of_reach", reason=logged)
            time.sleep(CONNECT_RETRY_INTERVAL_S)

    def _reserve_head_resources(self) -> Any:
        """Reserve the head node's own ranks for this process's lifetime. Return a ref to wait on, if it has any."""
        if not (units := self._config.local_ranks * self._config.units_per_rank):
            return None
        bundle, selector = {self._config.resource: units}, {NODE_ID_LABEL: self._head_node_id}
        return placement_group([bundle], bundle_label_selector=[selector]).ready()

    def _scan_nodes(self) -> None:
        """Look for agents without an actor. Ray would give their GPUs to other jobs, or scale their nodes down."""
        config, now = self._config, time.monotonic()
        if now < self._next_scan_at:
            return
        self._next_scan_at, self._scan_due = now + SCAN_INTERVAL_S, False
        self._scanned_nodes |= self._occupied_nodes
        for info in ray.nodes():
            node, has_capacity = info["NodeID"], info["Resources"].get(config.resource, 0) >= config.units_per_node
            if info["Alive"] and has_capacity and node not in self._scanned_nodes:
                self._scanned_nodes.add(node)
                remote = ray.remote(num_cpus=0, max_calls=1, max_retries=0, scheduling_strategy=_pin_to_node(node))
                self._pending_scans[node] = remote(has_agent).remote(config.head_address), now

    def _collect_scans(self) -> None:
        for node, (result_ref, _) in tuple(self._pending_scans.items()):
            if not _is_ready(result_ref):
                continue
            del self._pending_scans[node]
            try:
                if ray.get(result_ref) and node not in self._occupied_nodes:
                    self._actors.append(self._create_actor(pinned_node=node))
            except (OutOfMemoryError, WorkerCrashedError):
                self._scanned_nodes.discard(node)  # retry in the next scan; Ray's own retries would flood the log
            except RayError:
                pass  # the node is gone, or lacks this package

    def _drop_unschedulable(self) -> None:
        for state in tuple(self._actors):
            overdue = time.monotonic() - state.created_at > SCHEDULING_TIMEOUT_S
            if state.pinned_node and not state.node and overdue and not state.is_scheduled:
                reason = f"an agent's node does not have {self._config.requirement}"
                self._on_actor_lost(state, "ray_books_nothing_there", reason)

    @property
    def _occupied_nodes(self) -> set[str]:
        return {self._head_node_id, *(node for state in self._actors if (node := state.node or state.pinned_node))}

    def _resize(self) -> None:
        agents = {state.address: state for state in self._actors if state.node}
        stopping = [address for address, state in agents.items() if state.stopping]
        plan = self._sizer.update(time.monotonic(), agents.keys(), stopping, self._fetch_report())
        if plan.at_limit and not self._at_limit:
            log.warning("ray_node_limit", nodes=self._sizer.max_nodes, reason="no more nodes are booked for lost GPUs")
        self._at_limit = plan.at_limit
        if plan.release is not None:
            state = agents[plan.release]
            state.stopping, state.pending_call = True, state.actor.stop.remote()
        self._scale_up(plan.book)

    def _fetch_report(self) -> GroupReport | None:
        if self._config.runtime_dir is None:
            return None
        transport = httpx.HTTPTransport(uds=http_socket_path(self._config.runtime_dir), verify=False)
        try:
            with httpx.Client(transport=transport, timeout=REPORT_TIMEOUT_S, trust_env=False) as client:
                health, automation = (client.get(f"http://daemon/{path}").json() for path in ("health", "automation"))
            return GroupReport.from_health(health, automation["enabled"])
        except (httpx.TransportError, ValueError, KeyError):
            return None  # the supervisor is starting or being replaced

    def _scale_up(self, nodes: int) -> None:
        """Request one of the missing nodes. Only one is pending at a time, so that no two land on the same node."""
        now = time.monotonic()
        if self._scan_due or any(now - sent_at < SCHEDULING_TIMEOUT_S for _, sent_at in self._pending_scans.values()):
            return  # a scan may still find the missing agent
        self._backoff_until = {node: until for node, until in self._backoff_until.items() if until > now}
        excluded = frozenset({*self._occupied_nodes, *self._backoff_until})
        waiting = next((state for state in self._actors if not (state.node or state.pinned_node)), None)
        if waiting is not None and (waiting.excluded_nodes != excluded or not nodes) and not waiting.is_scheduled:
            self._kill_actor(waiting)  # the request is out of date
            waiting = None
        if waiting is None and nodes > sum(state.node is None for state in self._actors):
            self._actors.append(self._create_actor(excluded))
        elif waiting is not None and not waiting.wait_logged and now - waiting.created_at > SCHEDULING_TIMEOUT_S:
            waiting.wait_logged = True
            log.info("ray_has_no_node", reason=f"waiting for another node with {self._config.requirement}")

    def _create_actor(
        self, excluded_nodes: frozenset[str] = frozenset(), pinned_node: str | None = None
    ) -> _ActorState:
        config = self._config
        resources = {"num_cpus": 0, "num_gpus": 0, f"num_{config.resource.lower()}s": config.units_per_node}
        actor_class = ray.remote(**resources)(AgentActor)
        selector = {NODE_ID_LABEL: f"!in({','.join(sorted(excluded_nodes))})"}
        actor = actor_class.options(
            name=uuid.uuid4().hex,
            accelerator_type=config.accelerator_type,
            lifetime="detached",  # the actors must outlive this process
            **({"scheduling_strategy": _pin_to_node(pinned_node)} if pinned_node else {"label_selector": selector}),
        ).remote(config.head_address, config.device, config.ranks_per_node, config.watchdog_flags)
        return _ActorState(actor, actor.settle.remote(), time.monotonic(), excluded_nodes, pinned_node=pinned_node)

    def _kill_actor(self, state: _ActorState) -> None:
        self._actors.remove(state)
        ray.kill(state.actor)

    def _on_actor_reply(self, state: _ActorState) -> None:
        """Handle the result of an actor's pending call, and issue the next call."""
        try:
            match ray.get(state.pending_call):
                case ActorLocation(node) if any(other.node == node for other in self._actors):
                    return self._kill_actor(state)  # a pinned and an unpinned actor raced for this node
                case ActorLocation(node, address, csr):
                    state.node, state.address = node, address
                    log.info("ray_agent", node=address, found=csr is None)
                    if csr is not None:
                        state.pending_call = state.actor.start.remote(self._authority.sign(csr))
                        return
                case AgentExit(0):
                    self._next_backoff_s.pop(state.node or "", None)
                    return self._on_actor_lost(state, "ray_agent_ended", "stopped on request")
                case AgentExit(status, log_tail):
                    return self._on_actor_lost(state, "ray_agent_ended", f"status {status}: {log_tail}")
        except ActorUnavailableError:
            pass  # temporary
        except RayTaskError as error:
            return self._on_actor_lost(state, "ray_agent_not_started", f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            return self._on_actor_lost(state, "ray_actor_gone", _summarize_error(error))  # the agent keeps running
        state.pending_call = state.actor.look.remote()

    def _on_actor_lost(self, state: _ActorState, event: str, reason: str) -> None:
        if state.stopping:
            log.info("ray_node_released", node=state.address)
            self._scanned_nodes.discard(state.node or "")  # the agent may have outlived its actor
        else:
            log.warning(event, node=state.address, reason=reason)
        if not state.stopping and (node := state.node or state.pinned_node):
            self._scanned_nodes.discard(node)
            self._scan_due = True
            backoff_s = self._next_backoff_s.get(node, NODE_BACKOFF_S)
            self._backoff_until[node] = time.monotonic() + backoff_s
            self._next_backoff_s[node] = min(2 * backoff_s, MAX_NODE_BACKOFF_S)
        self._kill_actor(state)


def _is_ready(ref: Any) -> bool:
    return bool(ray.wait([ref], timeout=0)[0])


def _pin_to_node(node: str) -> NodeAffinitySchedulingStrategy:
    """Use node affinity, which fails if the node is gone. A label selector would wait forever."""
    return NodeAffinitySchedulingStrategy(node, soft=False)


def _connect_raylet() -> socket.socket:
    """Return a connection that closes when the local raylet exits. Ray's client would just wait for a new raylet."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(ray._private.worker.global_worker.node.raylet_socket_name)
    return connection


def _summarize_error(error: RayError) -> str:
    """Return the first and last line of a Ray error: the failure and its root cause, without the stack traces."""
    lines = [line.strip() for line in re.sub(r"\x1b\[\d*m", "", str(error)).splitlines() if line.strip()]
    return lines[0] if len(lines) < 2 else f"{lines[0]} ({lines[-1]})"
