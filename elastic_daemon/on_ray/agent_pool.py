"""Keeps as many agents on nodes of a Ray cluster as the daemon has use for.

It only starts them: agents belong to the daemon, and end with it. So nothing happens to them when this process ends;
the next one finds their actors by name. An agent that has lost its actor gets another one.
"""

from __future__ import annotations

import re
import socket
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import ray
import structlog
from ray._private.services import canonicalize_bootstrap_address_or_die
from ray._private.state import actors
from ray.exceptions import ActorUnavailableError, OutOfMemoryError, RayError, RayTaskError, WorkerCrashedError
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from elastic_daemon.on_ray.actor import ActorLocation, AgentActor, AgentExit
from elastic_daemon.on_ray.agent_dir import has_agent
from elastic_daemon.on_ray.certificates import CertificateAuthority
from elastic_daemon.settings.schema import Device
from watchdog.system.linux import wait_readable

log = structlog.get_logger(__name__)

NODE_ID_LABEL: Final = "ray.io/node-id"

POLL_INTERVAL_S: Final = 0.5

CONNECT_RETRY_INTERVAL_S: Final = 5.0
"""Between two attempts to find a cluster."""

CONNECT_TIMEOUT_S: Final = 3.0

SCAN_INTERVAL_S: Final = 5.0
"""Between two looks for nodes that may have an agent without an actor."""

NODE_BACKOFF_S: Final = 15.0
"""A node on which an agent has ended gets the next one after this time, which doubles with each that goes wrong."""

MAX_NODE_BACKOFF_S: Final = 600.0

SCHEDULING_TIMEOUT_S: Final = 20.0
"""So long what is asked of Ray may take before it is told that it is missing."""


@dataclass(frozen=True)
class AgentPoolConfig:
    """`first`: where the first host listens. `ranks`: that each host has. `hosts`: how many further ones are wanted."""

    head_address: str
    key_path: Path
    device: Device
    ranks_per_node: int
    worker_nodes: int
    watchdog_flags: tuple[str, ...] = ()

    @property
    def resource(self) -> str:
        """What a rank takes one of, as Ray calls it."""
        return "GPU" if self.device is Device.CUDA else "CPU"

    @property
    def requirement(self) -> str:
        return f"{self.ranks_per_node} free {self.resource}s"


@dataclass
class _ActorState:
    """`answer`: to the last question. `elsewhere`: the nodes that it may not come to, as far as that is known.
    `node`: where it is, once it has said so. `pinned_node`: the node of an agent that it is to take over."""

    actor: Any
    pending_call: Any
    created_at: float
    excluded_nodes: frozenset[str] = frozenset()
    node: str | None = None
    pinned_node: str | None = None
    address: str = ""
    wait_logged: bool = False

    @property
    def is_scheduled(self) -> bool:
        state = actors(self.actor._actor_id.hex())["State"]
        return bool(state not in ("DEPENDENCIES_UNREADY", "PENDING_CREATION"))


class AgentPool:
    def __init__(self, config: AgentPoolConfig) -> None:
        """Raises ConfigError when the key of the hosts cannot sign others."""
        self._config = config
        self._authority = CertificateAuthority(config.key_path)
        self._actors: list[_ActorState] = []
        self._backoff_until: dict[str, float] = {}
        self._next_backoff_s: dict[str, float] = {}
        self._head_node_id = ""
        self._scanned_nodes: set[str] = set()
        self._pending_scans: dict[str, tuple[Any, float]] = {}
        self._next_scan_at = 0.0
        self._scan_due = True

    def run(self) -> None:
        """As long as Ray lives on this node. Raises RayError."""
        self._connect()
        raylet = _connect_raylet()
        self._head_node_id = ray.get_runtime_context().get_node_id()
        booked, asked_at = self._reserve_head_resources(), time.monotonic()
        self._actors = [self._adopt_actor(name) for name in ray.util.list_named_actors()]
        while not wait_readable(raylet, POLL_INTERVAL_S):
            for member in tuple(self._actors):
                if ray.wait([member.pending_call], timeout=0)[0]:
                    self._on_actor_reply(member)
            self._scan_nodes()
            self._collect_scans()
            self._drop_unschedulable()
            self._scale_up()
            if booked is not None and time.monotonic() - asked_at > SCHEDULING_TIMEOUT_S:
                if not ray.wait([booked], timeout=0)[0]:
                    log.warning("ray_books_nothing_here", reason=f"this node has not {self._config.requirement}")
                booked = None

    def _connect(self) -> None:
        said = None
        while True:
            try:
                ray.init(
                    address=_find_cluster(),
                    namespace=f"elastic-daemon-{self._config.head_address}",
                    log_to_driver=False,
                    logging_level="error",
                )
                return log.info("ray_joined", address=ray.get_runtime_context().gcs_address)
            except (ConnectionError, RuntimeError, RayError) as error:
                if str(error) != said:
                    said = str(error)
                    log.warning("ray_out_of_reach", reason=said)
            time.sleep(CONNECT_RETRY_INTERVAL_S)

    def _reserve_head_resources(self) -> Any:
        """What the first host's own ranks use, for as long as this process lives. Returns what is there once it is."""
        bundle, here = {self._config.resource: self._config.ranks_per_node}, {NODE_ID_LABEL: self._head_node_id}
        return placement_group([bundle], bundle_label_selector=[here]).ready()

    # Members.

    def _adopt_actor(self, name: str) -> _ActorState:
        """Of the process before this one."""
        actor = ray.get_actor(name)
        return _ActorState(actor, actor.settle.remote(), time.monotonic())

    def _scan_nodes(self) -> None:
        """Book agents where they are: else Ray gives their GPUs to others, or gives up their nodes as idle."""
        order, now = self._config, time.monotonic()
        if now < self._next_scan_at:
            return
        self._next_scan_at, self._scan_due = now + SCAN_INTERVAL_S, False
        self._scanned_nodes |= self._occupied_nodes
        for row in ray.nodes():
            node = row["NodeID"]
            if (
                row["Alive"]
                and node not in self._scanned_nodes
                and row["Resources"].get(order.resource, 0) >= order.ranks_per_node
            ):
                self._scanned_nodes.add(node)
                ask = ray.remote(num_cpus=0, max_calls=1, max_retries=0, scheduling_strategy=_pin_to_node(node))(
                    has_agent
                )
                self._pending_scans[node] = ask.remote(order.head_address), now

    def _collect_scans(self) -> None:
        for node, (answer, _) in tuple(self._pending_scans.items()):
            if ray.wait([answer], timeout=0)[0]:
                del self._pending_scans[node]
                self._on_scan_result(node, answer)

    def _drop_unschedulable(self) -> None:
        now = time.monotonic()
        for member in tuple(self._actors):
            if (
                member.pinned_node
                and not member.node
                and now - member.created_at > SCHEDULING_TIMEOUT_S
                and not member.is_scheduled
            ):
                self._on_actor_lost(
                    member, "ray_books_nothing_there", f"the node of an agent has not {self._config.requirement}"
                )

    def _on_scan_result(self, node: str, result_ref: Any) -> None:
        try:
            if ray.get(result_ref) and node not in self._occupied_nodes:
                self._actors.append(self._create_actor(pinned_node=node))
        except (OutOfMemoryError, WorkerCrashedError):
            self._scanned_nodes.discard(node)  # Ray's own retries would fill the log with its reports
        except RayError:
            pass  # the node is gone, or has not this package

    @property
    def _occupied_nodes(self) -> set[str]:
        return {self._head_node_id, *(node for member in self._actors if (node := member.node or member.pinned_node))}

    def _scale_up(self) -> None:
        """Have Ray find a place for one more: for one at a time, since no two may come to the same node."""
        now = time.monotonic()
        if self._scan_due or any(now - asked_at < SCHEDULING_TIMEOUT_S for _, asked_at in self._pending_scans.values()):
            return  # the one that is missing may be there
        self._backoff_until = {node: until for node, until in self._backoff_until.items() if until > now}
        taken = frozenset({*self._occupied_nodes, *self._backoff_until})
        waiting = next((member for member in self._actors if not (member.node or member.pinned_node)), None)
        if waiting is not None and waiting.excluded_nodes != taken and not waiting.is_scheduled:
            self._kill_actor(waiting)  # it may come to a node by now that it was to avoid
            waiting = None
        if waiting is None and len(self._actors) < self._config.worker_nodes:
            self._actors.append(self._create_actor(taken))
        elif waiting is not None and not waiting.wait_logged and now - waiting.created_at > SCHEDULING_TIMEOUT_S:
            waiting.wait_logged = True
            log.info("ray_has_no_node", reason=f"no further node has {self._config.requirement}: waiting for one")

    def _create_actor(
        self, excluded_nodes: frozenset[str] = frozenset(), pinned_node: str | None = None
    ) -> _ActorState:
        order = self._config
        booked = {"num_cpus": 0, "num_gpus": 0, f"num_{order.resource.lower()}s": order.ranks_per_node}
        holder = ray.remote(**booked)(AgentActor)
        elsewhere = {NODE_ID_LABEL: f"!in({','.join(sorted(excluded_nodes))})"}
        actor = holder.options(
            name=uuid.uuid4().hex,
            lifetime="detached",  # or all agents would end with this process
            **({"scheduling_strategy": _pin_to_node(pinned_node)} if pinned_node else {"label_selector": elsewhere}),
        ).remote(order.head_address, order.device, order.ranks_per_node, order.watchdog_flags)
        return _ActorState(actor, actor.settle.remote(), time.monotonic(), excluded_nodes, pinned_node=pinned_node)

    def _kill_actor(self, state: _ActorState) -> None:
        self._actors.remove(state)
        ray.kill(state.actor)

    def _on_actor_reply(self, state: _ActorState) -> None:
        """Its answer, with the next question."""
        try:
            match ray.get(state.pending_call):
                case ActorLocation(node) if any(other.node == node for other in self._actors):
                    return self._kill_actor(state)  # one was sent there while Ray chose that node for another
                case ActorLocation(node, address, request):
                    state.node, state.address = node, address
                    log.info("ray_agent", node=address, found=request is None)
                    if request is not None:
                        state.pending_call = state.actor.start.remote(self._authority.sign(request))
                        return
                case AgentExit(0):
                    self._next_backoff_s.pop(state.node or "", None)
                    return self._on_actor_lost(state, "ray_agent_ended", "it was asked to")
                case AgentExit(status, said):
                    return self._on_actor_lost(state, "ray_agent_ended", f"status {status}: {said}")
        except ActorUnavailableError:
            pass  # for the moment
        except RayTaskError as error:
            return self._on_actor_lost(state, "ray_agent_not_started", f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            return self._on_actor_lost(state, "ray_actor_gone", _summarize_error(error))  # the agent goes on
        state.pending_call = state.actor.look.remote()

    def _on_actor_lost(self, state: _ActorState, event: str, reason: str) -> None:
        log.warning(event, node=state.address, reason=reason)
        if node := state.node or state.pinned_node:
            self._scanned_nodes.discard(node)
            self._scan_due = True
            pause_s = self._next_backoff_s.get(node, NODE_BACKOFF_S)
            self._backoff_until[node] = time.monotonic() + pause_s
            self._next_backoff_s[node] = min(2 * pause_s, MAX_NODE_BACKOFF_S)
        self._kill_actor(state)


def _pin_to_node(node: str) -> NodeAffinitySchedulingStrategy:
    """What asks for a label would wait for ever if that node is gone."""
    return NodeAffinitySchedulingStrategy(node, soft=False)


def _find_cluster() -> str:
    """Its address, as `ray.init` finds it, which would try for minutes. Raises ConnectionError."""
    address: str = canonicalize_bootstrap_address_or_die("auto")
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        raise ConnectionError(f"the head of the Ray cluster does not answer at {address}: {error}") from error
    return address


def _connect_raylet() -> socket.socket:
    """A connection that ends with Ray's process on this node. Ray's library would wait for another one to answer."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(ray._private.worker.global_worker.node.raylet_socket_name)
    return connection


def _summarize_error(error: RayError) -> str:
    """Without the stacks: what has happened comes first, and the last cause last."""
    lines = [line.strip() for line in re.sub(r"\x1b\[\d*m", "", str(error)).splitlines() if line.strip()]
    return lines[0] if len(lines) < 2 else f"{lines[0]} ({lines[-1]})"
