"""`elastic-daemon plan`: which redundancy buys what, before anything is bought or started."""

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

from elastic_daemon.cli.arguments import DEFAULT_RECOVERY_S
from elastic_daemon.cli.commands.capacity_plan import (
    GIB,
    FailureModel,
    RedundancyOption,
    RestartEstimate,
    estimate_restart,
    list_options,
    node_loss_option,
    recommend_option,
)
from elastic_daemon.cli.console import format_duration, make_console
from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size import ModelSize, read_model_size
from elastic_daemon.model_size.estimate import fetch_model_metadata, load_text_config
from elastic_daemon.model_size.moe_workspace import DEFAULT_BATCHED_TOKENS, MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.placement import PlacementError

MIB: Final = 2**20


def run_plan(arguments: argparse.Namespace) -> int:
    """Print the options for a model and a number of GPUs. Returns 0 if one of them can be recommended, else 1.

    Raises:
        ConfigError: the model cannot be read, or a number makes no sense.
    """
    gpu_bytes = arguments.gpu_memory * GIB
    try:
        directory = None if arguments.model is None else fetch_model_metadata(arguments.model)
        model = resolve_model_size(arguments, directory)
        config = {} if directory is None else load_text_config(directory)
        ranks, shards = arguments.data_parallel_size, arguments.tensor_parallel_size
        alone = estimate_restart(model, gpu_bytes, shards, config) if ranks == 1 and shards > 0 else None
        if (recovery_s := arguments.recovery_seconds) is None:
            recovery_s = alone.seconds if alone else DEFAULT_RECOVERY_S
        failures = FailureModel(arguments.mtbf_hours, arguments.repair_hours, recovery_s)
        found = list_options(model, ranks, gpu_bytes, failures, shards, config)
        local = arguments.local_ranks
        host = None if local is None else node_loss_option(model, ranks, local, gpu_bytes, failures, shards)
    except PlacementError as error:
        raise ConfigError(str(error)) from error
    best = recommend_option(found, gpu_bytes)
    scratch = MoeWorkspace.from_config(config, ranks)
    tokens = (
        scratch.reduce_tokens_to_fit(DEFAULT_BATCHED_TOKENS, MAX_WORKSPACE_FRACTION * best.kv_bytes)
        if scratch and best
        else None
    )
    if arguments.json:
        body = plan_to_json(model, failures, found, best)
        body |= {"recommended_max_num_batched_tokens": tokens, "survive_host": _option_to_json(host) if host else None}
        print(json.dumps(body | ({"restart": asdict(alone)} if alone else {}), indent=2))
    else:
        advice = [_batch_size_advice(scratch, tokens)] if scratch and tokens else []
        advice += [] if local is None else [_node_loss_advice(host)]
        make_console().print(Group(render_plan(model, ranks, failures, found, best, shards, alone), *advice))
    return 0 if best else 1


def resolve_model_size(arguments: argparse.Namespace, directory: Path | None) -> ModelSize:
    """From the `directory` of MODEL, or from the four sizes. Raises ConfigError if neither is complete."""
    sizes = {name: getattr(arguments, name) for name in ("experts", "layers", "expert_bytes", "other_bytes")}
    if directory is not None:
        if arguments.experts is not None or arguments.layers is not None:
            raise ConfigError("--experts and --layers describe a model by hand: leave them out with MODEL")
        return read_model_size(directory, arguments.expert_bytes, arguments.other_bytes)
    if lacking := [f"--{name.replace('_', '-')}" for name, size in sizes.items() if size is None]:
        raise ConfigError(f"give MODEL, a directory with config.json, or else {', '.join(lacking)}")
    return ModelSize(**sizes)


def _option_to_json(option: RedundancyOption) -> dict[str, object]:
    return {
        **asdict(option),
        "fits": option.fits,
        "availability": option.availability,
        "unavailability": option.unavailability,
        "downtime_s_per_year": option.downtime_s_per_year,
    }


def plan_to_json(
    model: ModelSize, failures: FailureModel, options: Sequence[RedundancyOption], best: RedundancyOption | None
) -> dict[str, object]:
    recommended_losses = best.survive_losses if best else None
    return {
        "model": asdict(model),
        "failures": asdict(failures),
        "options": [_option_to_json(option) for option in options],
        "recommended_survive_losses": recommended_losses,
    }


def render_plan(
    model: ModelSize,
    ranks: int,
    failures: FailureModel,
    options: Sequence[RedundancyOption],
    best: RedundancyOption | None,
    shards: int = 1,
    restart: RestartEstimate | None = None,
) -> Group:
    size = (
        f"{model.experts} experts in {model.layers} layers, {model.expert_bytes / MIB:,.3g} MiB each, "
        f"{model.other_bytes / GIB:,.3g} GiB besides; {ranks * shards} GPUs"
    )
    rates = (
        f"a GPU fails every {failures.mtbf_hours:,.0f} h, is back after {failures.repair_hours:,.0f} h; "
        f"a recovery takes {failures.recovery_s:g} s"
    )
    lines = [Text(size), Text(rates)]
    if restart is not None:
        return Group(
            *lines, _options_table(options, best), *map(Text, _describe_restart(restart, shards, failures.recovery_s))
        )
    if shards > 1:
        lines.append(Text(f"a GPU that fails takes its rank of {shards} GPUs along: losses are those of ranks"))
    return Group(*lines, _options_table(options, best), _recommendation(best))


def _describe_restart(restart: RestartEstimate, shards: int, recovery_s: float) -> list[str]:
    where = (
        f"or else on {restart.gpus} of its {shards}" if restart.gpus else "and without one it is down until the repair"
    )
    return [
        f"one rank has no peers: when a GPU fails it starts again with a spare one, {where}",
        f"that takes about {recovery_s:g} s; requests go on afterwards if --hold-timeout is longer",
    ]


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
    """Availability in per cent with two digits beyond its nines."""
    down = 100 * unavailability
    digits = 2
    while digits < 12 and down < 10 ** (1 - digits):
        digits += 1
    return f"{100 - down:.{digits}f}%"


def _batch_size_advice(workspace: MoeWorkspace, tokens: int) -> Text:
    return Text(
        f"recommended: --max-num-batched-tokens {tokens}; expert kernels then take "
        f"{format_gib(workspace.bytes_for(tokens))} "
        f"GiB of what is left, and {format_gib(workspace.bytes_for(DEFAULT_BATCHED_TOKENS))} with "
        f"{DEFAULT_BATCHED_TOKENS}",
        style="bold",
    )


def _node_loss_advice(option: RedundancyOption | None) -> Text:
    if option is None:
        return Text("one host has all ranks: nobody serves on when it fails, as it may when a GPU falls off the bus")
    left = f"{format_gib(option.kv_bytes)} GiB are left" if option.fits else "that does not fit: it takes more hosts"
    return Text(
        f"to serve through the loss of a host: --survive-hosts 1, with {option.slots_per_rank} slots per rank and "
        f"{format_gib(option.weight_bytes)} GiB of weights; {left}"
    )


def _recommendation(best: RedundancyOption | None) -> Text:
    if best is None:
        return Text("recommended: nothing fits; more GPUs, or more memory each", style="bold red")
    text = f"recommended: --survive-losses {best.survive_losses}"
    if best.no_capacity > best.pauses:
        text += " (the most that leaves room for KV cache; more GPUs would buy more)"
    if best.expert_safety == 0:
        text += "; some experts have one copy: a loss reads theirs from host memory or disk"
    return Text(text, style="bold")
