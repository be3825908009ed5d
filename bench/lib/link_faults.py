"""The ways in which the network of one worker node half works."""

from collections.abc import Sequence
from enum import StrEnum

from bench.lib.worker_nodes import WorkerNode


class LinkFault(StrEnum):
    PEERS = "reaches only the head"
    ONE_PEER = "does not reach one peer"
    ONE_WAY = "receives nothing from its peers"
    LARGE = "loses large packets of its peers"
    LOSSY = "loses 10% of its peers' packets"
    HEAD = "reaches only its peers"
    ALL = "reaches nobody"
    COLLECTIVES = "passes probes, but no collectives"  # as when RDMA fails while TCP works


def break_links(fault: LinkFault, node: WorkerNode, nodes: Sequence[WorkerNode]) -> None:
    """The fault lasts until `node.pass_all()`."""
    peers, head = [other.address for other in nodes if other is not node], nodes[0].head_address
    match fault:
        case LinkFault.PEERS:
            node.drop(peers)
        case LinkFault.ONE_PEER:
            node.drop(peers[:1])
        case LinkFault.ONE_WAY:
            node.drop(peers, chains=["input"])
        case LinkFault.LARGE:
            node.drop(peers, "meta length > 600", ["input"])
        case LinkFault.LOSSY:
            node.drop(peers, "numgen random mod 100 < 10", ["input"])
        case LinkFault.HEAD:
            node.drop([head])
        case LinkFault.ALL:
            node.drop([head, *peers])
        case LinkFault.COLLECTIVES:
            ports = ", ".join(port for other in nodes for port in other.list_listening_ports())
            node.drop(peers, f"tcp sport != {{ {ports} }} tcp dport != {{ {ports} }}")
