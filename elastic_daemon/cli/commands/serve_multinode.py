"""Parses vLLM's multi-node flags, so that `vllm serve` command lines start a head node or a worker node.

    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-address A --data-parallel-rpc-port P
    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 --headless ...
    vllm serve M -dp 16 --nnodes 2 --node-rank 1 --master-addr A --headless ...
    vllm serve M -dp 16 --data-parallel-backend ray

With an external load balancer, vLLM runs a server per node or per rank, and no node is `--headless`:

    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 --data-parallel-hybrid-lb ...
    vllm serve M -dp 16 --data-parallel-rank 8 --data-parallel-external-lb ...
    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 \
        --data-parallel-multi-port-external-lb ...

Here each of those ports proxies to the single front end. If all ranks are on one node the flags have no effect, except
that the multi-port mode still opens its ports.
"""

import argparse
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from elastic_daemon.cluster.ray.discovery import RayNode
from elastic_daemon.cluster.ray.variables import RayVariables
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import preparse_flags
from elastic_daemon.settings.schema import Settings

DEFAULT_RPC_PORT = 29550
"""vLLM's default of `--data-parallel-rpc-port`."""

DEFAULT_SUPERVISOR_PORT = 9256
"""vLLM's default of `--data-parallel-supervisor-port`."""

HYBRID_LB_FLAG, EXTERNAL_LB_FLAG, MULTI_PORT_LB_FLAG = (
    f"--data-parallel-{kind}-lb" for kind in ("hybrid", "external", "multi-port-external")
)


@dataclass(frozen=True)
class ExternalLb:
    """The ports that an external load balancer expects on this node.

    `rank` is set if each rank has its own server, in which case several may share a machine. The node listens on
    `num_ports` consecutive ports from `--port`, and on `probe_port` for health checks.
    """

    rank: int | None = None
    num_ports: int = 1
    probe_port: int | None = None

    def more_ports(self, port: int) -> tuple[int, ...]:
        """Return the ports in addition to `port`. Raises ConfigError."""
        if self.num_ports == 1:
            return ()
        ports = range(port, port + self.num_ports)
        if not port or ports[-1] >= 1 << 16:
            raise ConfigError(
                f"{MULTI_PORT_LB_FLAG} needs {self.num_ports} consecutive ports, starting at --port {port}"
            )
        if self.probe_port in ports:
            raise ConfigError(
                f"--data-parallel-supervisor-port {self.probe_port} overlaps the ranks' ports {port} to {ports[-1]}"
            )
        return (*ports[1:], *(() if self.probe_port is None else (self.probe_port,)))


@dataclass(frozen=True)
class MultiNodeArgs:
    """This node's role. `head_address` is None for a single node, and `local_ranks` None if the GPUs determine it."""

    head_address: str | None
    local_ranks: int | None
    is_worker: bool
    other_flags: tuple[str, ...]
    external_lb: ExternalLb | None = None
    ray_node_ranks: int | None = None
    """The ranks on each further node, if Ray starts their agents."""


def parse_multinode_flags(
    flags: Sequence[str],
    ranks: int | None,
    *,
    has_key: bool = False,
    from_config: bool = False,
    find_ray_node: Callable[[], RayNode | None] = lambda: None,
) -> MultiNodeArgs | None:
    """Return this node's role according to vLLM's `flags`, or None for a plain single node. Raises ConfigError.

    `ranks` is the total over all nodes, if given, and `has_key` whether --hosts-key is set. `from_config` means that
    none of the flags is on the command line; rank 0 with an address then still starts a single node.
    """
    try:
        args, other_flags = preparse_flags(_make_multinode_parser(), flags)
    except argparse.ArgumentError as error:
        raise ConfigError(str(error)) from error
    if args.backend == "ray":
        return _place_on_ray(args, ranks, find_ray_node, tuple(other_flags))
    if args.nodes > 1:
        _divide_among_nodes(args, ranks)
    lb = _parse_external_lb(args, ranks)
    has_peers = args.external or args.fault_tolerance or args.local not in (None, ranks) or has_key
    if args.rank == 0 and not (has_peers or (args.address and not from_config)):
        return None
    local_ranks = 1 if args.rank is not None else args.local
    if ranks is None and args.address is None and not args.start:
        ranks = Settings.model_fields["data_parallel_size"].default
    if not args.headless and (local_ranks is None or local_ranks == ranks):
        return (
            None
            if lb is None
            else MultiNodeArgs(None, None, False, tuple(other_flags), lb if lb.num_ports > 1 else None)
        )
    is_worker = args.headless or (args.start if args.rank is None else args.rank) > 0
    if is_worker and not args.headless and lb is None:
        lb = ExternalLb()  # vLLM infers hybrid load balancing too
    if args.address is None and args.rank is None:
        flag = "--headless" if args.headless else f"--data-parallel-size-local {args.local}"
        node = "the head node" if is_worker else "this node"
        raise ConfigError(f"{flag} requires --data-parallel-address, the address of {node}")
    head = f"{args.address or '127.0.0.1'}:{args.port}"  # a name is looked up at each connection, since it may move
    return MultiNodeArgs(head, local_ranks, is_worker, tuple(other_flags), lb)


def _place_on_ray(
    args: argparse.Namespace, ranks: int | None, find_node: Callable[[], RayNode | None], other_flags: tuple[str, ...]
) -> MultiNodeArgs:
    """Fill this node's free GPUs first. Without a cluster vLLM starts Ray on this node, so all ranks are here."""
    if args.headless or args.nodes > 1 or _parse_external_lb(args, ranks) is not None:
        raise ConfigError(
            "--data-parallel-backend ray starts all ranks from one server: remove it, or the flags for several servers"
        )
    fill = RayVariables.from_environ(os.environ).fill
    if (node := find_node()) is None:
        return MultiNodeArgs(None, None, False, other_flags)
    # A local size that holds the whole group limits neither its growth on this node nor its spares.
    limit = None if args.local == ranks else args.local
    per_node = node.largest_node_ranks if fill else limit or node.ranks_per_node or node.largest_node_ranks
    head, local = f"{args.address or node.address}:{args.port}", node.free_ranks if limit is None else limit
    return MultiNodeArgs(head, local, False, other_flags, ray_node_ranks=per_node or 1)


def _divide_among_nodes(args: argparse.Namespace, ranks: int | None) -> None:
    """Express `--nnodes` in the data-parallel flags."""
    if ranks is None or ranks % args.nodes:
        raise ConfigError(
            f"--nnodes {args.nodes}: a rank cannot span nodes; use a --data-parallel-size that is a multiple of it"
        )
    if not 0 <= args.node < args.nodes:
        raise ConfigError(f"--node-rank {args.node}: expected 0 to {args.nodes - 1}")
    args.local = args.local or ranks // args.nodes
    args.start = args.start or args.node * args.local
    args.address = args.address or args.master
    if args.external and args.rank is None:
        args.rank = args.start


def _parse_external_lb(args: argparse.Namespace, ranks: int | None) -> ExternalLb | None:
    """Return None if clients connect to the head node. Raises ConfigError for combinations that vLLM also rejects."""
    external = args.external or args.rank is not None
    enabled = {HYBRID_LB_FLAG: args.hybrid, EXTERNAL_LB_FLAG: external, MULTI_PORT_LB_FLAG: args.multi}
    modes = [flag for flag in enabled if enabled[flag]]
    if len(modes) > 1:
        raise ConfigError(f"{modes[0]} and {modes[1]} are mutually exclusive")
    if modes and args.headless:
        raise ConfigError(f"{modes[0]} conflicts with --headless, which runs no server on this node")
    if args.hybrid and args.local is None:
        raise ConfigError(f"{HYBRID_LB_FLAG} requires --data-parallel-size-local")
    if external:
        if args.rank is None:
            raise ConfigError(f"{EXTERNAL_LB_FLAG} requires --data-parallel-rank")
        if args.local not in (None, 1):
            raise ConfigError(
                f"--data-parallel-size-local {args.local}: expected 1, since each rank has its own server"
            )
        if ranks is not None and not 0 <= args.rank < ranks:
            raise ConfigError(f"--data-parallel-rank {args.rank}: expected 0 to {ranks - 1}")
        return ExternalLb(args.rank)
    if args.multi:
        if args.local is None or args.local < 2:
            raise ConfigError(f"{MULTI_PORT_LB_FLAG} requires --data-parallel-size-local of 2 or more")
        return ExternalLb(num_ports=args.local, probe_port=args.probe_port)
    return ExternalLb() if args.hybrid else None


def multinode_flags() -> frozenset[str]:
    """Return the flags that `parse_multinode_flags` consumes."""
    return frozenset(_make_multinode_parser()._option_string_actions)


def _make_multinode_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("elastic-daemon serve", add_help=False, allow_abbrev=False, exit_on_error=False)
    add = parser.add_argument
    add("--data-parallel-size-local", "-dpl", dest="local", type=int)
    add("--data-parallel-address", "-dpa", dest="address")
    add("--data-parallel-rpc-port", "-dpp", dest="port", type=int, default=DEFAULT_RPC_PORT)
    add("--data-parallel-start-rank", "-dpr", dest="start", type=int, default=0)
    add("--data-parallel-rank", "-dpn", dest="rank", type=int)
    add(HYBRID_LB_FLAG, "-dph", dest="hybrid", action=argparse.BooleanOptionalAction)
    add(EXTERNAL_LB_FLAG, "-dpe", dest="external", action=argparse.BooleanOptionalAction)
    add(MULTI_PORT_LB_FLAG, "-dpm", dest="multi", action="store_true")
    add("--data-parallel-supervisor-port", dest="probe_port", type=int, default=DEFAULT_SUPERVISOR_PORT)
    add("--headless", action="store_true")
    add("--data-parallel-backend", "-dpb", dest="backend", choices=("mp", "ray"))
    add("--nnodes", "-n", dest="nodes", type=int, default=1)
    add("--node-rank", "-r", dest="node", type=int, default=0)
    add("--master-addr", dest="master")
    add("--enable-fault-tolerance", dest="fault_tolerance", action="store_true")  # in vLLM, it needs a server per rank
    return parser
