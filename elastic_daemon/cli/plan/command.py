"""`elastic-daemon plan`: reads a model's sizes, and prints the recommended deployment with its alternatives."""

import argparse
import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from elastic_daemon.checkpoint.size import hub
from elastic_daemon.checkpoint.size.capacity import Workload
from elastic_daemon.checkpoint.size.estimate import ModelSize, load_text_config, read_model_size, read_tensor_sizes
from elastic_daemon.checkpoint.size.kv_cache import KvCacheSize
from elastic_daemon.checkpoint.size.traits import ModelTraits, read_traits
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.plan.arguments import DEFAULT_RECOVERY_S, KV_VALUE_BYTES
from elastic_daemon.cli.plan.autoscaling import plan_autoscaling
from elastic_daemon.cli.plan.launch import find_chart_obstacle, make_common_flags, make_helm_values, make_serve_command
from elastic_daemon.cli.plan.layout import Layout, requested_goal
from elastic_daemon.cli.plan.memory import estimate_host_memory, estimate_kv_pool
from elastic_daemon.cli.plan.more_gpus import RanksNeeded, find_ranks_needed
from elastic_daemon.cli.plan.recommendation import Planner
from elastic_daemon.cli.plan.redundancy import GIB, FailureModel, estimate_restart, list_options
from elastic_daemon.cli.plan.refusals import find_refusal
from elastic_daemon.cli.plan.report import Launch, Plan, to_json
from elastic_daemon.cli.plan.text import render_plan
from elastic_daemon.controller.placement import PlacementError
from elastic_daemon.errors import ConfigError
from watchdog.system.terminal import print_error


def run_plan(args: argparse.Namespace) -> int:
    """Return 0 if a deployment can be recommended, else 1. Raises ConfigError for a bad model or number."""
    try:
        plan = make_plan(args)
    except PlacementError as error:
        raise ConfigError(str(error)) from error
    if args.json:
        print(json.dumps(to_json(plan), indent=2))
    else:
        console = make_console()
        for part in render_plan(plan):
            console.print(part, soft_wrap=True)  # so that a command can be copied
    return 0 if plan.chosen else 1


def make_plan(args: argparse.Namespace) -> Plan:
    layout, gpu_bytes = Layout.from_arguments(args), args.gpu_memory * GIB
    requested = requested_goal(args, layout)
    model, config, traits = _read_model(args)
    failures = FailureModel(args.mtbf_hours, args.repair_hours, _recovery_s(args, DEFAULT_RECOVERY_S))
    read_workload = partial(_read_workload, args, config, traits)
    planner = Planner(model, layout, gpu_bytes, failures, read_workload, args.max_model_len is None)
    refusal = find_refusal(args, config, traits)
    chosen = None if refusal else planner.recommend(requested)
    restart, sizes = None, planner.list_restart_sizes(chosen.capacity, config) if chosen and layout.ranks == 1 else []
    if layout.ranks == 1:
        restart = estimate_restart(model, layout.shards, max(sizes, default=None))
        planner = replace(planner, failures=replace(failures, recovery_s=_recovery_s(args, restart.seconds)))
    options = list_options(model, layout.ranks, gpu_bytes, planner.failures, layout.shards, min(sizes, default=None))

    def resize(ranks: int) -> Planner | None:
        larger = argparse.Namespace(**vars(args) | {"data_parallel_size": ranks})
        if find_refusal(larger, config, traits):
            return None
        return replace(planner, layout=Layout.from_arguments(larger), failures=failures)

    needed = RanksNeeded() if refusal else find_ranks_needed(planner, requested, chosen, resize)
    goal = chosen.goal if chosen else requested
    cache_bytes = chosen.capacity.kv_cache_bytes if chosen else 0.0
    pool = estimate_kv_pool(int(args.kv_pool_size * GIB), layout, goal.losses if goal else 1, cache_bytes)
    autoscale = plan_autoscaling(args, planner, goal)
    plan = Plan(planner, traits, options, requested, chosen, refusal, needed, restart, pool, autoscale)
    if chosen is None:
        return plan
    host = estimate_host_memory(model, layout, chosen.option, pool.bytes_per_node)
    flags = make_common_flags(args, chosen, traits)
    obstacle = find_chart_obstacle(layout, chosen.goal)
    values = None if obstacle else make_helm_values(args, layout, chosen, flags, host)
    return replace(plan, launch=Launch(host, make_serve_command(args, layout, chosen, flags), values, obstacle))


def _recovery_s(args: argparse.Namespace, default: float) -> float:
    return default if args.recovery_seconds is None else float(args.recovery_seconds)


def _read_model(args: argparse.Namespace) -> tuple[ModelSize, dict[str, Any], ModelTraits]:
    """Return the sizes, normalized configuration and traits of MODEL, or else those of the four size flags."""
    if args.model is None:
        sizes = {name: getattr(args, name) for name in ("experts", "layers", "expert_bytes", "other_bytes")}
        if missing := [f"--{name.replace('_', '-')}" for name, size in sizes.items() if size is None]:
            raise ConfigError(f"pass either MODEL (a directory or Hugging Face id) or {', '.join(missing)}")
        return ModelSize(**sizes), {}, ModelTraits()
    if args.experts is not None or args.layers is not None:
        raise ConfigError("--experts and --layers cannot be combined with MODEL")
    if "://" in args.model:
        raise ConfigError("plan reads no URLs: copy the model's *.json files to a directory, and pass that as MODEL")
    is_remote = hub.is_hub_id(args.model)
    directory = hub.download_config(args.model, args.revision) if is_remote else Path(args.model)
    config, tensors = load_text_config(directory), list(read_tensor_sizes(directory))
    if is_remote and not tensors and None in (args.expert_bytes, args.other_bytes):
        try:
            tensors = hub.fetch_tensor_sizes(args.model, directory.name)
        except ConfigError as error:
            print_error(f"elastic-daemon: {error}; computing them from config.json")
    size = read_model_size(directory, args.expert_bytes, args.other_bytes, tensors=tensors)
    return size, config, read_traits(directory, config)


def _read_workload(
    args: argparse.Namespace, config: dict[str, Any], traits: ModelTraits, ranks: int, shards: int
) -> Workload:
    length = args.max_model_len or traits.max_model_len
    workload = Workload.from_config(config, ranks, shards, KV_VALUE_BYTES.get(args.kv_cache_dtype), length)
    if args.kv_bytes_per_token:
        workload = replace(workload, kv_cache=KvCacheSize(args.kv_bytes_per_token), has_16_bit_kv=False)
    return replace(workload, batched_tokens=args.max_num_batched_tokens)
