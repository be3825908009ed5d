"""vLLM's own flags for several hosts, as a `vllm serve` line has them: the first host listens, the others join it.

    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-address A --data-parallel-rpc-port P
    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 --headless ...

With a balancer outside, vLLM has a server on each host, or for each rank, and no line is `--headless`:

    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 --data-parallel-hybrid-lb ...
    vllm serve M -dp 16 --data-parallel-rank 8 --data-parallel-external-lb ...
    vllm serve M -dp 16 --data-parallel-size-local 8 --data-parallel-start-rank 8 \
        --data-parallel-multi-port-external-lb ...

Here each of these places answers too, and what it is asked goes to the one front end.

Where all ranks are on one host nothing is changed, but for the ports of the last kind.
"""

from __future__ import annotations

import argparse
import socket
from collections.abc import Sequence
from dataclasses import dataclass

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
    """A balancer outside sends requests to each host.

    `rank`: of vLLM's server, where each rank has one: several may be on a machine. `ports`: on which this host answers,
    counted from `--port`. `probed`: one more, for probes.
    """

    rank: int | None = None
    num_ports: int = 1
    probe_port: int | None = None

    def more_ports(self, port: int) -> tuple[int, ...]:
        """All but `port`, which is the first. Raises ConfigError."""
        if self.num_ports == 1:
            return ()
        ports = range(port, port + self.num_ports)
        if not port or ports[-1] >= 1 << 16:
            raise ConfigError(f"{MULTI_PORT_LB_FLAG}: it takes {self.num_ports} ports in a row from --port {port} on")
        if self.probe_port in ports:
            raise ConfigError(
                f"--data-parallel-supervisor-port {self.probe_port}: ranks have the ports {port} to {ports[-1]}"
            )
        return (*ports[1:], *(() if self.probe_port is None else (self.probe_port,)))


@dataclass(frozen=True)
class MultiNodeArgs:
    """`head_address`: address and port of the first host, None: there is one host. `ranks`: that this one has room for,
    None: as its GPUs are. `joins`: this is a further host. `others`: the flags that are no business of hosts."""

    head_address: str | None
    local_ranks: int | None
    is_worker: bool
    other_flags: tuple[str, ...]
    external_lb: ExternalLb | None = None


def parse_multinode_flags(
    flags: Sequence[str], ranks: int | None, *, has_key: bool = False, from_config: bool = False
) -> MultiNodeArgs | None:
    """What these flags of vLLM say of hosts, None: nothing. `ranks`: of all hosts, None: not given. `has_key`: there is
    a key for hosts. `stored`: all are from a file or a variable, where rank 0 with an address starts one host.

    Raises ConfigError.
    """
    try:
        found, others = preparse_flags(_make_multinode_parser(), flags)
    except argparse.ArgumentError as error:
        raise ConfigError(str(error)) from error
    balanced = _parse_external_lb(found, ranks)
    if found.rank is not None and not (found.rank or found.external or has_key or (found.address and not from_config)):
        return None  # the first rank, and no word of others
    local = 1 if found.rank is not None else found.local
    if ranks is None and found.address is None and not found.start:
        ranks = Settings.model_fields["data_parallel_size"].default
    if not found.headless and (local is None or local == ranks):
        return None if balanced is None else MultiNodeArgs(None, None, False, tuple(others), _single_node_lb(balanced))
    start = found.start if found.rank is None else found.rank
    joins = found.headless or start > 0
    if joins and not found.headless and balanced is None:
        balanced = ExternalLb()  # vLLM concludes the same
    if found.address is None and found.rank is None:
        whose = "the first host's" if joins else "this host's"
        flag = "--headless" if found.headless else f"--data-parallel-size-local {found.local}"
        raise ConfigError(f"{flag}: where do hosts meet? Give {whose} address with --data-parallel-address")
    try:
        address = socket.gethostbyname(found.address or "127.0.0.1")
    except (OSError, UnicodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "no name of a host"
        raise ConfigError(f"--data-parallel-address {found.address}: {why}") from error
    return MultiNodeArgs(f"{address}:{found.port}", local, joins, tuple(others), balanced)


def _parse_external_lb(args: argparse.Namespace, ranks: int | None) -> ExternalLb | None:
    """None: clients come to the first host. Raises ConfigError for what vLLM refuses too."""
    external = args.external or args.rank is not None
    given = [name for name, is_given in ((HYBRID_LB_FLAG, args.hybrid), (EXTERNAL_LB_FLAG, external),
    (MULTI_PORT_LB_FLAG, args.multi))
             if is_given]  # fmt: skip
    if len(given) > 1:
        raise ConfigError(f"{given[0]} and {given[1]}: there is one way to balance")
    if given and args.headless:
        raise ConfigError(f"{given[0]}: with --headless this host has no server")
    if args.hybrid and args.local is None:
        raise ConfigError(f"{HYBRID_LB_FLAG}: how many ranks are on this host? Give --data-parallel-size-local")
    if external:
        if args.rank is None:
            raise ConfigError(f"{EXTERNAL_LB_FLAG}: which rank is this? Give --data-parallel-rank")
        if args.local not in (None, 1):
            raise ConfigError(f"--data-parallel-size-local {args.local}: a server for each rank has one")
        if ranks is not None and not 0 <= args.rank < ranks:
            raise ConfigError(f"--data-parallel-rank {args.rank}: expected 0 to {ranks - 1}")
        return ExternalLb(args.rank)
    if args.multi:
        if args.local is None or args.local < 2:
            raise ConfigError(
                f"{MULTI_PORT_LB_FLAG}: how many ranks are on this host? Give --data-parallel-size-local, 2 or more"
            )
        return ExternalLb(num_ports=args.local, probe_port=args.probed)
    return ExternalLb() if args.hybrid else None


def _single_node_lb(lb: ExternalLb) -> ExternalLb | None:
    """With one server there is nothing to balance."""
    return lb if lb.num_ports > 1 else None


def multinode_flags() -> frozenset[str]:
    """All that `parse_multinode_flags` reads."""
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
    add("--data-parallel-supervisor-port", dest="probed", type=int, default=DEFAULT_SUPERVISOR_PORT)
    add("--headless", action="store_true")
    return parser
