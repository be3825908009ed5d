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

from elastic_daemon.on_ray.certificates import Authority
from elastic_daemon.on_ray.holder import AgentHolder, Ended, Found
from elastic_daemon.on_ray.lodging import has_agent
from elastic_daemon.settings.settings import Device
from watchdog.polling import can_read

log = structlog.get_logger(__name__)

NODE: Final = "ray.io/node-id"

TURN_S: Final = 0.5

CONNECT_S: Final = 5.0
"""Between two attempts to find a cluster."""

ANSWER_S: Final = 3.0

SEARCH_S: Final = 5.0
"""Between two looks for nodes that may have an agent without an actor."""

BARRED_S: Final = 15.0
"""A node on which an agent has ended gets the next one after this time, which doubles with each that goes wrong."""

MOST_BARRED_S: Final = 600.0

PATIENCE_S: Final = 20.0
"""So long what is asked of Ray may take before it is told that it is missing."""


@dataclass(frozen=True)
class Order:
    """`first`: where the first host listens. `ranks`: that each host has. `hosts`: how many further ones are wanted."""

    first: str
    key: Path
    device: Device
    ranks: int
    hosts: int
    watchdog_flags: tuple[str, ...] = ()

    @property
    def resource(self) -> str:
        """What a rank takes one of, as Ray calls it."""
        return "GPU" if self.device is Device.CUDA else "CPU"

    @property
    def missing(self) -> str:
        return f"{self.ranks} free {self.resource}s"


@dataclass
class _Member:
    """`answer`: to the last question. `elsewhere`: the nodes that it may not come to, as far as that is known.
    `node`: where it is, once it has said so. `sent_to`: the node of an agent that it is to take over."""

    actor: Any
    answer: Any
    asked_at: float
    elsewhere: frozenset[str] = frozenset()
    node: str | None = None
    sent_to: str | None = None
    address: str = ""
    told: bool = False

    @property
    def has_place(self) -> bool:
        state = actors(self.actor._actor_id.hex())["State"]
        return bool(state not in ("DEPENDENCIES_UNREADY", "PENDING_CREATION"))


class Crew:
    def __init__(self, order: Order) -> None:
        """Raises ConfigError when the key of the hosts cannot sign others."""
        self._order = order
        self._authority = Authority(order.key)
        self._members: list[_Member] = []
        self._barred: dict[str, float] = {}
        self._pauses: dict[str, float] = {}
        self._here = ""
        self._searched: set[str] = set()
        self._questions: dict[str, tuple[Any, float]] = {}
        self._search_at = 0.0
        self._search_due = True

    def run(self) -> None:
        """As long as Ray lives on this node. Raises RayError."""
        self._connect()
        raylet = _reach_raylet()
        self._here = ray.get_runtime_context().get_node_id()
        booked, asked_at = self._book_here(), time.monotonic()
        self._members = [self._known(name) for name in ray.util.list_named_actors()]
        while not can_read(raylet, TURN_S):
            for member in tuple(self._members):
                if ray.wait([member.answer], timeout=0)[0]:
                    self._follow(member)
            self._search()
            self._collect()
            self._give_up_unbooked()
            self._fill()
            if booked is not None and time.monotonic() - asked_at > PATIENCE_S:
                if not ray.wait([booked], timeout=0)[0]:
                    log.warning("ray_books_nothing_here", reason=f"this node has not {self._order.missing}")
                booked = None

    def _connect(self) -> None:
        said = None
        while True:
            try:
                ray.init(
                    address=_find_cluster(),
                    namespace=f"elastic-daemon-{self._order.first}",
                    log_to_driver=False,
                    logging_level="error",
                )
                return log.info("ray_joined", address=ray.get_runtime_context().gcs_address)
            except (ConnectionError, RuntimeError, RayError) as error:
                if str(error) != said:
                    said = str(error)
                    log.warning("ray_out_of_reach", reason=said)
            time.sleep(CONNECT_S)

    def _book_here(self) -> Any:
        """What the first host's own ranks use, for as long as this process lives. Returns what is there once it is."""
        bundle, here = {self._order.resource: self._order.ranks}, {NODE: self._here}
        return placement_group([bundle], bundle_label_selector=[here]).ready()

    # Members.

    def _known(self, name: str) -> _Member:
        """Of the process before this one."""
        actor = ray.get_actor(name)
        return _Member(actor, actor.settle.remote(), time.monotonic())

    def _search(self) -> None:
        """Book agents where they are: else Ray gives their GPUs to others, or gives up their nodes as idle."""
        order, now = self._order, time.monotonic()
        if now < self._search_at:
            return
        self._search_at, self._search_due = now + SEARCH_S, False
        self._searched |= self._occupied
        for row in ray.nodes():
            node = row["NodeID"]
            if row["Alive"] and node not in self._searched and row["Resources"].get(order.resource, 0) >= order.ranks:
                self._searched.add(node)
                ask = ray.remote(num_cpus=0, max_calls=1, max_retries=0, scheduling_strategy=_only_on(node))(has_agent)
                self._questions[node] = ask.remote(order.first), now

    def _collect(self) -> None:
        for node, (answer, _) in tuple(self._questions.items()):
            if ray.wait([answer], timeout=0)[0]:
                del self._questions[node]
                self._hear(node, answer)

    def _give_up_unbooked(self) -> None:
        now = time.monotonic()
        for member in tuple(self._members):
            if member.sent_to and not member.node and now - member.asked_at > PATIENCE_S and not member.has_place:
                self._lose(member, "ray_books_nothing_there", f"the node of an agent has not {self._order.missing}")

    def _hear(self, node: str, answer: Any) -> None:
        try:
            if ray.get(answer) and node not in self._occupied:
                self._members.append(self._hire(sent_to=node))
        except (OutOfMemoryError, WorkerCrashedError):
            self._searched.discard(node)  # Ray's own retries would fill the log with its reports
        except RayError:
            pass  # the node is gone, or has not this package

    @property
    def _occupied(self) -> set[str]:
        return {self._here, *(node for member in self._members if (node := member.node or member.sent_to))}

    def _fill(self) -> None:
        """Have Ray find a place for one more: for one at a time, since no two may come to the same node."""
        now = time.monotonic()
        if self._search_due or any(now - asked_at < PATIENCE_S for _, asked_at in self._questions.values()):
            return  # the one that is missing may be there
        self._barred = {node: until for node, until in self._barred.items() if until > now}
        taken = frozenset({*self._occupied, *self._barred})
        waiting = next((member for member in self._members if not (member.node or member.sent_to)), None)
        if waiting is not None and waiting.elsewhere != taken and not waiting.has_place:
            self._dismiss(waiting)  # it may come to a node by now that it was to avoid
            waiting = None
        if waiting is None and len(self._members) < self._order.hosts:
            self._members.append(self._hire(taken))
        elif waiting is not None and not waiting.told and now - waiting.asked_at > PATIENCE_S:
            waiting.told = True
            log.info("ray_has_no_node", reason=f"no further node has {self._order.missing}: waiting for one")

    def _hire(self, taken: frozenset[str] = frozenset(), sent_to: str | None = None) -> _Member:
        order = self._order
        booked = {"num_cpus": 0, "num_gpus": 0, f"num_{order.resource.lower()}s": order.ranks}
        holder = ray.remote(**booked)(AgentHolder)
        elsewhere = {NODE: f"!in({','.join(sorted(taken))})"}
        actor = holder.options(
            name=uuid.uuid4().hex,
            lifetime="detached",  # or all agents would end with this process
            **({"scheduling_strategy": _only_on(sent_to)} if sent_to else {"label_selector": elsewhere}),
        ).remote(order.first, order.device, order.ranks, order.watchdog_flags)
        return _Member(actor, actor.settle.remote(), time.monotonic(), taken, sent_to=sent_to)

    def _dismiss(self, member: _Member) -> None:
        self._members.remove(member)
        ray.kill(member.actor)

    def _follow(self, member: _Member) -> None:
        """Its answer, with the next question."""
        try:
            match ray.get(member.answer):
                case Found(node) if any(other.node == node for other in self._members):
                    return self._dismiss(member)  # one was sent there while Ray chose that node for another
                case Found(node, address, request):
                    member.node, member.address = node, address
                    log.info("ray_agent", node=address, found=request is None)
                    if request is not None:
                        member.answer = member.actor.start.remote(self._authority.sign(request))
                        return
                case Ended(0):
                    self._pauses.pop(member.node or "", None)
                    return self._lose(member, "ray_agent_ended", "it was asked to")
                case Ended(status, said):
                    return self._lose(member, "ray_agent_ended", f"status {status}: {said}")
        except ActorUnavailableError:
            pass  # for the moment
        except RayTaskError as error:
            return self._lose(member, "ray_agent_not_started", f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            return self._lose(member, "ray_actor_gone", _brief(error))  # the agent goes on
        member.answer = member.actor.look.remote()

    def _lose(self, member: _Member, event: str, why: str) -> None:
        log.warning(event, node=member.address, reason=why)
        if node := member.node or member.sent_to:
            self._searched.discard(node)
            self._search_due = True
            pause_s = self._pauses.get(node, BARRED_S)
            self._barred[node] = time.monotonic() + pause_s
            self._pauses[node] = min(2 * pause_s, MOST_BARRED_S)
        self._dismiss(member)


def _only_on(node: str) -> NodeAffinitySchedulingStrategy:
    """What asks for a label would wait for ever if that node is gone."""
    return NodeAffinitySchedulingStrategy(node, soft=False)


def _find_cluster() -> str:
    """Its address, as `ray.init` finds it, which would try for minutes. Raises ConnectionError."""
    address: str = canonicalize_bootstrap_address_or_die("auto")
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), ANSWER_S).close()
    except OSError as error:
        raise ConnectionError(f"the head of the Ray cluster does not answer at {address}: {error}") from error
    return address


def _reach_raylet() -> socket.socket:
    """A connection that ends with Ray's process on this node. Ray's library would wait for another one to answer."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(ray._private.worker.global_worker.node.raylet_socket_name)
    return connection


def _brief(error: RayError) -> str:
    """Without the stacks: what has happened comes first, and the last cause last."""
    lines = [line.strip() for line in re.sub(r"\x1b\[\d*m", "", str(error)).splitlines() if line.strip()]
    return lines[0] if len(lines) < 2 else f"{lines[0]} ({lines[-1]})"
