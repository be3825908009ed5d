"""Keeps as many agents running on a Ray cluster as `PoolSizer` asks for.

Agents exit with the daemon. If this process exits they keep running, and the next pool finds their actors by name. An
agent that has lost its actor gets a new one.
"""

import contextlib
import math
import os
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

from elastic_daemon.cluster.certificates import CertificateAuthority
from elastic_daemon.cluster.ray.actor import ActorLocation, AgentActor, AgentExit, AgentRunning
from elastic_daemon.cluster.ray.agent_dir import has_agent
from elastic_daemon.cluster.ray.discovery import count_free_units, join_cluster
from elastic_daemon.cluster.ray.head_actor import NAME_PREFIX, get_head_actor
from elastic_daemon.cluster.ray.pool_size import GroupReport, NodeRequest, PoolSizer, count_needed_ranks, request_node
from elastic_daemon.cluster.ray.reservation import pin_to_node, resource_options
from elastic_daemon.cluster.ray.sidecar import AgentPoolConfig
from elastic_daemon.cluster.ray.variables import NODE_IPS, RayVariables
from elastic_daemon.node.runtime.directory import http_socket_path
from watchdog.system.linux import wait_readable

log = structlog.get_logger(__name__)

NODE_ID_LABEL: Final = "ray.io/node-id"

POLL_INTERVAL_S: Final = 0.5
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

    It has either a `request` for a new node, or a `pinned_node` whose agent it adopts. `node` and `ranks` are set once
    it has reported its location.
    """

    actor: Any
    pending_call: Any
    request: NodeRequest | None = None
    node: str | None = None
    pinned_node: str | None = None
    address: str = ""
    ranks: int = 0
    unreserved: int = 0
    stopping: bool = False

    @property
    def is_scheduled(self) -> bool:
        state = actors(self.actor._actor_id.hex())["State"]
        return bool(state not in ("DEPENDENCIES_UNREADY", "PENDING_CREATION"))


class AgentPool:
    def __init__(self, config: AgentPoolConfig, master_pid: int) -> None:
        """Raise ConfigError if the hosts key cannot sign certificates."""
        self._config = config
        self._master_pid = master_pid
        self._variables = RayVariables.from_environ(os.environ)
        self._authority = CertificateAuthority(config.key_path)
        self._sizer = PoolSizer(config.max_ranks, config.local_ranks, config.ranks_per_node, config.initial_ranks)
        self._at_limit = False
        self._log_wait_at: float | None = None  # when to report that Ray has no node
        self._head_call: Any = None
        self._head_unreserved = 0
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
        join_cluster(self._config.head_address, lambda reason: log.warning("ray_out_of_reach", reason=reason))
        log.info("ray_joined", address=ray.get_runtime_context().gcs_address)
        raylet = _connect_raylet()
        self._head_node_id = ray.get_runtime_context().get_node_id()
        for name in ray.util.list_named_actors():  # left by the previous pool
            if not name.startswith(NAME_PREFIX):
                actor = ray.get_actor(name)
                self._actors.append(_ActorState(actor, actor.settle.remote()))
        while not wait_readable(raylet, POLL_INTERVAL_S):
            self._keep_head_reserved()
            for state in tuple(self._actors):
                if _is_ready(state.pending_call):
                    self._on_actor_reply(state)
            self._scan_nodes()
            self._collect_scans()
            self._resize()

    def _keep_head_reserved(self) -> None:
        """Poll the head node's actor. If it has died, the next call creates another."""
        config = self._config
        if not config.head_units or (self._head_call is not None and not _is_ready(self._head_call)):
            return
        with contextlib.suppress(RayError):
            unreserved = 0 if self._head_call is None else ray.get(self._head_call)
            if unreserved > self._head_unreserved:
                log.warning("ray_reservation_failed", reason=self._describe_unreserved(unreserved))
            self._head_unreserved = unreserved
        self._head_call = get_head_actor(self._master_pid, config.resource).keep.remote(config.head_units)

    def _describe_unreserved(self, units: int) -> str:
        return f"Ray lost the reservation of {units} of this node's {self._config.resource}s, and another job has them"

    def _scan_nodes(self) -> None:
        """Look for agents without an actor. Ray would give their GPUs to other jobs, or scale their nodes down."""
        config, now = self._config, time.monotonic()
        if now < self._next_scan_at:
            return
        self._next_scan_at, self._scan_due = now + SCAN_INTERVAL_S, False
        self._scanned_nodes |= self._occupied_nodes
        for info in ray.nodes():
            node, has_capacity = info["NodeID"], info["Resources"].get(config.resource, 0) >= config.units_per_rank
            if info["Alive"] and has_capacity and node not in self._scanned_nodes:
                self._scanned_nodes.add(node)
                remote = ray.remote(num_cpus=0, max_calls=1, max_retries=0, scheduling_strategy=pin_to_node(node))
                self._pending_scans[node] = remote(has_agent).remote(config.head_address), now

    def _collect_scans(self) -> None:
        for node, (result_ref, _) in tuple(self._pending_scans.items()):
            if not _is_ready(result_ref):
                continue
            del self._pending_scans[node]
            try:
                if ray.get(result_ref) and node not in self._occupied_nodes:
                    self._actors.append(self._create_actor(None, pinned_node=node))
            except (OutOfMemoryError, WorkerCrashedError):
                self._scanned_nodes.discard(node)  # retry in the next scan; Ray's own retries would flood the log
            except RayError:
                pass  # the node is gone, or lacks this package

    @property
    def _occupied_nodes(self) -> set[str]:
        return {self._head_node_id, *(node for state in self._actors if (node := state.node or state.pinned_node))}

    def _resize(self) -> None:
        agents = {state.address: state for state in self._actors if state.node}
        stopping = [address for address, state in agents.items() if state.stopping]
        booked = {address: state.ranks for address, state in agents.items()}
        plan = self._sizer.update(time.monotonic(), booked, stopping, self._poll_daemon())
        if plan.at_limit and not self._at_limit:
            log.warning("ray_node_limit", nodes=self._sizer.max_nodes, reason="no more nodes are booked for lost GPUs")
        self._at_limit = plan.at_limit
        if plan.release is not None:
            state = agents[plan.release]
            state.stopping, state.pending_call = True, state.actor.stop.remote()
        self._scale_up(plan.book)

    def _poll_daemon(self) -> GroupReport | None:
        """Pass the group's size to the sizer, and return the state of the nodes."""
        if self._config.runtime_dir is None:
            return None
        transport = httpx.HTTPTransport(uds=http_socket_path(self._config.runtime_dir), verify=False)
        try:
            with httpx.Client(transport=transport, timeout=REPORT_TIMEOUT_S, trust_env=False) as client:
                health = client.get("http://daemon/health").json()
                self._sizer.resize(count_needed_ranks(health))  # also at startup, which may restore a larger target
                automation = client.get("http://daemon/automation").json()
            return GroupReport.from_health(health, automation["enabled"])
        except (httpx.TransportError, ValueError, KeyError):
            return None  # the supervisor is starting or being replaced

    def _scale_up(self, nodes: int) -> None:
        """Request one of the missing nodes. Only one is pending at a time, so that no two land on the same node."""
        now = time.monotonic()
        if self._scan_due or any(now - sent_at < SCHEDULING_TIMEOUT_S for _, sent_at in self._pending_scans.values()):
            return  # a scan may still find the missing agent
        self._backoff_until = {node: until for node, until in self._backoff_until.items() if until > now}
        request = self._request_node() if nodes else None
        waiting = next((state for state in self._actors if not (state.node or state.pinned_node)), None)
        if waiting is not None and waiting.request != request and not waiting.is_scheduled:
            self._kill_actor(waiting)  # the request is out of date
            waiting = None
        if request is not None and waiting is None and nodes > sum(state.node is None for state in self._actors):
            self._actors.append(self._create_actor(request))
        if not nodes:
            self._log_wait_at = None
        elif self._log_wait_at is None:
            self._log_wait_at = now + SCHEDULING_TIMEOUT_S
        elif now > self._log_wait_at:
            self._log_wait_at = math.inf
            log.info("ray_has_no_node", reason=f"waiting for another node with {self._requirement}")

    def _request_node(self) -> NodeRequest | None:
        config, variables, free = self._config, self._variables, count_free_units(self._config.resource)
        free_ranks = {
            info["NodeID"]: free.get(info["NodeID"], 0) // config.units_per_rank
            for info in ray.nodes()
            if info["Alive"] and variables.allows(info["NodeManagerAddress"])
            if config.accelerator_type is None or f"accelerator_type:{config.accelerator_type}" in info["Resources"]
        }
        taken, only_listed = {*self._occupied_nodes, *self._backoff_until}, bool(variables.node_addresses)
        return request_node(free_ranks, taken, config.ranks_per_node, fill=variables.fill, only_listed=only_listed)

    @property
    def _requirement(self) -> str:
        config, variables = self._config, self._variables
        units = config.units_per_rank * (1 if variables.fill else config.ranks_per_node)
        accelerator = f" and accelerator type {config.accelerator_type}" if config.accelerator_type else ""
        among = f", among {NODE_IPS}={','.join(sorted(variables.node_addresses))}" if variables.node_addresses else ""
        return f"{units} free {config.resource}s{accelerator}{among}"

    def _create_actor(self, request: NodeRequest | None, pinned_node: str = "") -> _ActorState:
        """An actor that adopts an agent gets no GPUs from Ray's scheduler, but reserves the agent's own."""
        config = self._config
        if request is None:
            options = resource_options(config.resource, 0) | {"scheduling_strategy": pin_to_node(pinned_node)}
        else:
            selector = f"{'!' if request.excluded else ''}in({','.join(sorted(request.nodes))})"
            options = resource_options(config.resource, request.ranks * config.units_per_rank)
            options |= {"accelerator_type": config.accelerator_type, "label_selector": {NODE_ID_LABEL: selector}}
        actor_class = ray.remote(**options)(AgentActor)
        actor = actor_class.options(
            name=uuid.uuid4().hex,
            lifetime="detached",  # the actors must outlive this process
        ).remote(config.head_address, config.device, config.watchdog_flags)
        return _ActorState(actor, actor.settle.remote(), request, pinned_node=pinned_node or None)

    def _kill_actor(self, state: _ActorState) -> None:
        self._actors.remove(state)
        ray.kill(state.actor)

    def _on_actor_reply(self, state: _ActorState) -> None:
        """Handle the result of an actor's pending call, and issue the next call."""
        try:
            match ray.get(state.pending_call):
                case ActorLocation(node) if any(other.node == node for other in self._actors):
                    return self._kill_actor(state)  # a pinned and an unpinned actor raced for this node
                case ActorLocation(units=0):
                    return self._kill_actor(state)  # the agent that it was to adopt has exited
                case ActorLocation(node, address, csr, units):
                    state.node, state.address, state.ranks = node, address, units // self._config.units_per_rank
                    self._log_wait_at = None
                    log.info("ray_agent", node=address, found=csr is None)
                    if csr is not None:
                        certificates = self._authority.sign(csr)
                        state.pending_call = state.actor.start.remote(certificates, state.ranks, self._variables.copied)
                        return
                case AgentRunning(unreserved):
                    if unreserved > state.unreserved:
                        reason = self._describe_unreserved(unreserved)
                        log.warning("ray_books_nothing_there", node=state.address, reason=reason)
                    state.unreserved = unreserved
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


def _connect_raylet() -> socket.socket:
    """Return a connection that closes when the local raylet exits. Ray's client would just wait for a new raylet."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(ray._private.worker.global_worker.node.raylet_socket_name)
    return connection


def _summarize_error(error: RayError) -> str:
    """Return the first and last line of a Ray error: the failure and its root cause, without the stack traces."""
    lines = [line.strip() for line in re.sub(r"\x1b\[\d*m", "", str(error)).splitlines() if line.strip()]
    return lines[0] if len(lines) < 2 else f"{lines[0]} ({lines[-1]})"
