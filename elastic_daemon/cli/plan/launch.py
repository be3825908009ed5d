"""Writes a recommendation as a `serve` command and as values of the Helm chart."""

import argparse
import math
import shlex
from typing import Any, Final

from elastic_daemon.checkpoint.size.traits import ModelTraits
from elastic_daemon.cli.plan.layout import Goal, Layout
from elastic_daemon.cli.plan.memory import HostMemory
from elastic_daemon.cli.plan.recommendation import Recommendation
from elastic_daemon.cli.plan.redundancy import GIB
from elastic_daemon.cli.plan.refusals import is_experimental

HEAD_ADDRESS: Final = "HEAD_IP:7700"

type Flags = dict[str, object]


def make_serve_command(args: argparse.Namespace, layout: Layout, chosen: Recommendation, common: Flags) -> str:
    goal = chosen.goal
    flags: Flags = {"--device": "cuda", "--data-parallel-size": layout.ranks}
    if layout.shards > 1:
        flags["--tensor-parallel-size"] = layout.shards
    flags |= {"--survive-hosts": goal.hosts} if goal.hosts else {"--survive-losses": goal.losses}
    if layout.nodes > 1:
        flags |= {"--local-ranks": layout.local_ranks, "--ranks-per-host": layout.ranks_per_host}
        flags |= {"--hosts-listen": HEAD_ADDRESS, "--hosts-key": "hosts.pem"}
    if layout.min_ranks < layout.ranks:
        flags |= {"--autoscale": "on", "--autoscale-min-ranks": layout.min_ranks}
    flags |= common
    words = (str(word) for flag in flags.items() for word in flag if word is not None)
    return shlex.join(("elastic-daemon", "serve", args.model or "MODEL", *words))


def find_chart_obstacle(layout: Layout, goal: Goal) -> str | None:
    """Return why the Helm chart cannot run this deployment, if so."""
    if layout.nodes == 1:
        return (
            "the chart needs an --autoscale-min-ranks of at least 2" if layout.min_ranks == 1 < layout.ranks else None
        )
    if layout.local_ranks:
        return "the chart's head runs no ranks, so plan without --local-ranks"
    if not goal.hosts:
        return "on several nodes, the chart must survive the loss of one (surviveNodes is at least 1)"
    if not layout.fills_nodes(layout.ranks):
        return f"the chart needs a --data-parallel-size that fills nodes of {layout.ranks_per_host} ranks"
    if not layout.fills_nodes(layout.min_ranks):
        return f"the chart needs an --autoscale-min-ranks that fills nodes of {layout.ranks_per_host} ranks"
    return None


def make_helm_values(
    args: argparse.Namespace, layout: Layout, chosen: Recommendation, flags: Flags, host: HostMemory
) -> dict[str, Any]:
    goal, shards = chosen.goal, layout.shards
    values: dict[str, Any] = {"model": args.model or "MODEL", "gpus": layout.ranks * shards}
    if shards > 1:
        values["tensorParallelSize"] = shards
    if layout.nodes == 1:
        flags = {"--survive-losses": goal.losses, **flags}
    else:
        values |= {"gpusPerNode": layout.ranks_per_host * shards, "surviveNodes": goal.hosts}
    if layout.min_ranks < layout.ranks:
        values["autoscale"] = {"mode": "on", "minGpus": layout.min_ranks * shards}
    values["extraArgs"] = [flag if value is None else f"{flag}={value}" for flag, value in flags.items()]
    requests = {"cpu": layout.largest_node * shards + 1, "memory": f"{math.ceil(host.recommended_bytes / GIB)}Gi"}
    return values | {"worker": {"resources": {"requests": requests}}}


def make_common_flags(args: argparse.Namespace, chosen: Recommendation, traits: ModelTraits) -> Flags:
    """Return the flags that the command and the chart share."""
    capacity = chosen.capacity
    flags: Flags = {"--max-model-len": capacity.max_model_len} if capacity.max_model_len else {}
    flags["--max-num-batched-tokens"] = capacity.batched_tokens
    if args.kv_cache_dtype != "auto":
        flags["--kv-cache-dtype"] = args.kv_cache_dtype
    if args.kv_pool_size:
        flags["--kv-pool-size"] = f"{args.kv_pool_size:g}"
    if is_experimental(args):
        flags["--experimental"] = None
    if traits.has_custom_code:
        flags["--trust-remote-code"] = None
    return flags | ({"--revision": args.revision} if args.revision else {})
