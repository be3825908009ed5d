"""Sends commands to nodes. The head node's link is a method call, and a worker node's is its agent's connection."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import gpu_node, gpu_uuid, node_of
from elastic_daemon.controller.experts.weights import WeightFiles, list_shards
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.rank_messages import Rendezvous


@dataclass(frozen=True)
class NodeLink:
    """`store` is the address at which the node's ranks reach the rendezvous store, unless they use its own."""

    send: Callable[[m.NodeCommand], None]
    store: tuple[str, int] | None = None
    probe_address: tuple[str, int] | None = None


class NodeLinks:
    def __init__(self, roster: Roster, dispatch: Callable[[p.Event], None]) -> None:
        self._roster = roster
        self._dispatch = dispatch
        self._links: dict[str, NodeLink] = {}
        self._has_recorded = False

    def add(self, node: str, link: NodeLink) -> None:
        self._links[node] = link

    def set_address(self, node: str, report: m.NodeAddress) -> None:
        self._links[node] = replace(self._links[node], probe_address=(report.address, report.probe_port))
        addresses = {link.probe_address[0] for link in self._links.values() if link.probe_address}
        self.broadcast(m.PeerAddresses(tuple(sorted(addresses))))

    def remove(self, node: str) -> None:
        del self._links[node]

    def is_connected(self, node: str) -> bool:
        return node in self._links

    def send(self, node: str, command: m.NodeCommand) -> None:
        """A command for a lost node is dropped."""
        if (link := self._links.get(node)) is not None:
            link.send(command)

    def broadcast(self, command: m.NodeCommand) -> None:
        for link in self._links.values():
            link.send(command)

    def record_weights(self, served: WeightFiles) -> None:
        """Every node keeps a record, because the next head may be another machine. `served` is empty until known."""
        if served and not self._has_recorded:
            self._has_recorded = True
            self.broadcast(m.RecordShards(list_shards(served)))

    def start_rank(self, action: p.StartRank, settings: Settings) -> None:
        node, identity = node_of(action.gpus), (action.rank, action.incarnation)
        if node not in self._roster.nodes:
            failed = p.RankFailed(*identity, f"node {node} was lost", by_device=False)
            asyncio.get_running_loop().call_soon(self._dispatch, failed)  # after the controller's other actions
            return
        self._roster.add_rank(node, identity)
        gpus, options = tuple(map(gpu_uuid, action.gpus)), (settings.log_level, settings.host_copies_enabled)
        self.send(
            node, m.StartRank(*identity, action.members, action.slots, gpus, *options, action.is_light, action.weights)
        )

    def probe_links(self, action: p.ProbeLinks) -> None:
        links = {node: self._links[node] for node in action.nodes if node in self._links}
        addresses = {node: link.probe_address for node, link in links.items() if link.probe_address}
        for node, link in links.items():
            link.send(m.ProbePeers(action.serial, {peer: at for peer, at in addresses.items() if peer != node}))

    def kill_rank(self, identity: p.Identity, dump_stacks: bool) -> None:
        self.send(self._roster.find_node(identity), m.KillRank(*identity, dump_stacks))

    def watch_lifeline(self, identity: p.Identity, lifeline: str) -> None:
        self.send(self._roster.find_node(identity), m.WatchLifeline(*identity, lifeline))

    def release_gpu(self, gpu: str) -> None:
        self.send(gpu_node(gpu), m.ReleaseGpu(gpu_uuid(gpu)))

    def fence(self, epoch: int) -> None:
        """Fence earlier epochs on all nodes. The barrier stays closed until those with ranks have acknowledged."""
        self._roster.begin_fence(epoch)
        self.broadcast(m.FenceEpoch(epoch))

    def get_rendezvous(self, identity: p.Identity, store: Rendezvous) -> Rendezvous | None:
        """Return the store's address for a rank, or None while its node has yet to reconnect."""
        if (link := self._links.get(self._roster.find_node(identity))) is None:
            return None
        return store if link.store is None else replace(store, host=link.store[0], port=link.store[1])
