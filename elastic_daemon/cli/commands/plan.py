"""`elastic-daemon plan`: prints the memory cost and expected availability of each redundancy level."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from rich.console import Group
from rich.table import Table
from rich.text import Text

from elastic_daemon.checkpoint.size.estimate import ModelSize, fetch_model_metadata, load_text_config, read_model_size
from elastic_daemon.checkpoint.size.moe_workspace import DEFAULT_BATCHED_TOKENS, MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.cli.arguments import DEFAULT_RECOVERY_S
from elastic_daemon.cli.commands.autoscale_plan import AutoscalePlan, describe_saving, plan_autoscaling
from elastic_daemon.cli.commands.capacity_plan import (
    GIB,
    MIN_KV_FRACTION,
    FailureModel,
    KvPoolEstimate,
    RedundancyOption,
    RestartEstimate,
    estimate_kv_pool,
    estimate_restart,
    list_options,
    node_loss_option,
    recommend_option,
)
from elastic_daemon.cli.console import format_duration, make_console
from elastic_daemon.controller.placement import PlacementError
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import parse_kv_pool_size

MIB: Final = 2**20


def run_plan(args: argparse.Namespace) -> int:
    """Print the options. Return 0 if one can be recommended, else 1. Raises ConfigError for a bad model or number."""
    gpu_bytes = args.gpu_memory * GIB
    ranks, shards, local_ranks = args.data_parallel_size, args.tensor_parallel_size, args.local_ranks
    try:
        directory = None if args.model is None else fetch_model_metadata(args.model)
        model = resolve_model_size(args, directory)
        config = {} if directory is None else load_text_config(directory)
        restart = estimate_restart(model, gpu_bytes, shards, config) if ranks == 1 and shards > 0 else None
        if (recovery_s := args.recovery_seconds) is None:
            recovery_s = restart.seconds if restart else DEFAULT_RECOVERY_S
        failures = FailureModel(args.mtbf_hours, args.repair_hours, recovery_s)
        options = list_options(model, ranks, gpu_bytes, failures, shards, config)
        node_loss = (
            None if local_ranks is None else node_loss_option(model, ranks, local_ranks, gpu_bytes, failures, shards)
        )
        autoscale = plan_autoscaling(args, model, failures)
    except PlacementError as error:
        raise ConfigError(str(error)) from error
    best = recommend_option(options, gpu_bytes)
    workspace, tokens = MoeWorkspace.from_config(config, ranks), None
    if workspace and best:
        tokens = workspace.reduce_tokens_to_fit(DEFAULT_BATCHED_TOKENS, MAX_WORKSPACE_FRACTION * best.kv_bytes)
    pool = estimate_kv_pool(_kv_pool_bytes(args.kv_pool_size), min(local_ranks or ranks, ranks), shards, best)
    if args.json:
        body = {
            "model": asdict(model),
            "failures": asdict(failures),
            "options": [_option_to_json(option) for option in options],
            "recommended_survive_losses": best.survive_losses if best else None,
            "recommended_max_num_batched_tokens": tokens,
            "survive_host": _option_to_json(node_loss) if node_loss else None,
            "kv_pool": asdict(pool),
            "autoscale": _autoscale_to_json(autoscale) if autoscale else None,
        }
        print(json.dumps(body | ({"restart": asdict(restart)} if restart else {}), indent=2))
    else:
        advice = [_batch_size_advice(workspace, tokens)] if workspace and tokens else []
        advice += [] if local_ranks is None else [_node_loss_advice(node_loss)]
        plan = render_plan(model, ranks, failures, options, best, shards, restart)
        advice += [_kv_pool_advice(pool)] if best else []
        advice += _autoscale_advice(autoscale, ranks, gpu_bytes) if autoscale else []
        make_console().print(Group(plan, *advice))
    return 0 if best else 1


def resolve_model_size(args: argparse.Namespace, directory: Path | None) -> ModelSize:
    """Read the sizes from MODEL's `directory`, or else from the four size flags. Raises ConfigError."""
    sizes = {name: getattr(args, name) for name in ("experts", "layers", "expert_bytes", "other_bytes")}
    if directory is not None:
        if args.experts is not None or args.layers is not None:
            raise ConfigError("--experts and --layers cannot be combined with MODEL")
        return read_model_size(directory, args.expert_bytes, args.other_bytes)
    if missing := [f"--{name.replace('_', '-')}" for name, size in sizes.items() if size is None]:
        raise ConfigError(f"pass either MODEL (a directory with config.json) or {', '.join(missing)}")
    return ModelSize(**sizes)


def _kv_pool_bytes(text: str) -> int:
    try:
        size = parse_kv_pool_size(text)
    except ValueError as error:
        raise ConfigError(f"--kv-pool-size: {error} (got {text!r})") from error
    return int(size * GIB) if isinstance(size, float) else 0


def _option_to_json(option: RedundancyOption) -> dict[str, object]:
    properties = ("fits", "availability", "unavailability", "downtime_s_per_year")
    return asdict(option) | {name: getattr(option, name) for name in properties}


def _autoscale_to_json(plan: AutoscalePlan) -> dict[str, object]:
    memory = {name: getattr(plan.option, name) for name in ("slots_per_rank", "weight_bytes", "kv_bytes", "fits")}
    return {
        "min_ranks": plan.min_ranks,
        "survive_losses": plan.survive_losses,
        **memory,
        "extra_weight_bytes": plan.extra_weight_bytes,
        **(asdict(plan.summary) if plan.summary else {}),
    }


def render_plan(
    model: ModelSize,
    ranks: int,
    failures: FailureModel,
    options: Sequence[RedundancyOption],
    best: RedundancyOption | None,
    shards: int,
    restart: RestartEstimate | None,
) -> Group:
    size = (
        f"{model.experts} experts in {model.layers} layers, {model.expert_bytes / MIB:,.3g} MiB each, "
        f"{model.other_bytes / GIB:,.3g} GiB of other weights; {ranks * shards} GPUs"
    )
    rates = (
        f"a GPU fails every {failures.mtbf_hours:,.0f} h and is repaired in {failures.repair_hours:,.0f} h; "
        f"a recovery takes {failures.recovery_s:g} s"
    )
    lines = [Text(size), Text(rates)]
    if restart is not None:
        return Group(*lines, _options_table(options, best), _restart_advice(restart, shards, failures.recovery_s))
    if shards > 1:
        lines.append(Text(f"a failed GPU takes down its whole rank of {shards} GPUs, so losses count ranks"))
    return Group(*lines, _options_table(options, best), _recommendation(best))


def _restart_advice(restart: RestartEstimate, shards: int, recovery_s: float) -> Text:
    fallback = f"restarts on {restart.gpus} of its {shards} GPUs" if restart.gpus else "is down until the repair"
    return Text(
        f"after a GPU failure, a single rank restarts with a spare GPU; without a spare it {fallback}\n"
        f"a restart takes about {recovery_s:g} s; requests resume afterwards if --hold-timeout is longer"
    )


def _options_table(options: Sequence[RedundancyOption], best: RedundancyOption | None) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in (
        *("survive losses", "slots per rank", "redundant experts", "weights GiB", "left GiB"),
        *("expert safety", "survivable losses", "availability", "down per year"),
    ):
        table.add_column(column, justify="right")
    for option in options:
        table.add_row(
            str(option.survive_losses),
            str(option.slots_per_rank),
            str(option.redundant_experts),
            format_gib(option.weight_bytes),
            format_gib(option.kv_bytes) if option.fits else "does not fit",
            str(option.expert_safety),
            str(option.survivable_losses),
            format_availability(option.unavailability),
            format_duration(option.downtime_s_per_year) if option.downtime_s_per_year >= 1 else "< 1 s",
            style="bold green" if option is best else None if option.fits else "dim",
        )
    return table


def format_gib(size: float) -> str:
    return f"{size / GIB:,.1f}" if size >= GIB else f"{size / GIB:.2g}"


def format_availability(unavailability: float) -> str:
    """Format the availability as a percentage with two digits after its nines."""
    percent_down = 100 * unavailability
    digits = 2
    while digits < 12 and percent_down < 10 ** (1 - digits):
        digits += 1
    return f"{100 - percent_down:.{digits}f}%"


def _batch_size_advice(workspace: MoeWorkspace, tokens: int) -> Text:
    reduced, default = (format_gib(workspace.bytes_for(count)) for count in (tokens, DEFAULT_BATCHED_TOKENS))
    return Text(
        f"recommended: --max-num-batched-tokens {tokens}; the MoE workspace then uses {reduced} GiB of the remaining "
        f"memory, instead of {default} GiB with {DEFAULT_BATCHED_TOKENS}",
        style="bold",
    )


def _kv_pool_advice(pool: KvPoolEstimate) -> Text:
    useful = format_gib(pool.useful_bytes_per_rank)
    if not pool.bytes_per_rank:
        return Text(
            f"KV pool: off; --kv-pool-size {useful.replace(',', '')} would cover a full KV cache, with "
            f"{format_gib(pool.useful_bytes_per_rank * pool.segments_per_node)} GiB of host memory per node"
        )
    return Text(
        f"KV pool: up to {format_gib(pool.bytes_per_node)} GiB of host memory per node, in {pool.segments_per_node} "
        f"segments including those of dead ranks; more than {useful} GiB per rank is of no use"
    )


def _node_loss_advice(option: RedundancyOption | None) -> Text:
    if option is None:
        return Text(
            "all ranks are on one node: a node failure, which a GPU falling off the bus can cause, stops serving"
        )
    remaining = f"{format_gib(option.kv_bytes)} GiB remain" if option.fits else "that does not fit, so add nodes"
    return Text(
        f"to survive the loss of a node: --survive-hosts 1, with {option.slots_per_rank} slots per rank and "
        f"{format_gib(option.weight_bytes)} GiB of weights; {remaining}"
    )


def _autoscale_advice(plan: AutoscalePlan, ranks: int, gpu_bytes: float) -> list[Text]:
    option = plan.option
    remaining = f"{format_gib(option.kv_bytes)} GiB remain" if option.fits else "that does not fit"
    lines = [
        Text(
            f"autoscaling between {plan.min_ranks} and {ranks} ranks, with --survive-losses {plan.survive_losses} at "
            f"the minimum: {option.slots_per_rank} slots per rank instead of {plan.fixed.slots_per_rank}, which costs "
            f"{format_gib(plan.extra_weight_bytes)} GiB per GPU at every size; {remaining}"
        )
    ]
    if option.kv_bytes < MIN_KV_FRACTION * gpu_bytes:
        fix = "raise --autoscale-min-ranks, or use more or larger GPUs"
        lines.append(Text(f"this minimum leaves too little memory for the KV cache: {fix}", style="bold red"))
    if plan.summary:
        lines.append(Text(f"on {plan.summary.minutes:,} minutes, it {describe_saving(plan.summary)}", style="bold"))
    return lines


def _recommendation(best: RedundancyOption | None) -> Text:
    if best is None:
        return Text("recommended: nothing fits; use more or larger GPUs", style="bold red")
    text = f"recommended: --survive-losses {best.survive_losses}"
    if best.no_capacity > best.pauses:
        text += " (limited by KV cache memory; more GPUs would improve availability)"
    if best.expert_safety == 0:
        text += "; some experts have no replica, so a recovery loads them from host memory or disk"
    return Text(text, style="bold")
