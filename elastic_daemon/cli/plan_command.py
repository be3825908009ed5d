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

from elastic_daemon.cli.capacity_plan import (
    GIB,
    Failures,
    Option,
    Restart,
    options,
    recommended,
    restart,
    without_a_host,
)
from elastic_daemon.cli.console import age, make_console
from elastic_daemon.cli.failure_rates import RECOVERY_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size import ModelSize, read_model_size
from elastic_daemon.model_size.description import description_of
from elastic_daemon.model_size.reading import text_config
from elastic_daemon.model_size.scratch import SHARE, USUAL_TOKENS, Scratch
from elastic_daemon.placement import PlacementError

MIB: Final = 2**20


def plan(arguments: argparse.Namespace) -> int:
    """Print the options for a model and a number of GPUs. Returns 0 if one of them can be recommended, else 1.

    Raises:
        ConfigError: the model cannot be read, or a number makes no sense.
    """
    gpu_bytes = arguments.gpu_memory * GIB
    try:
        directory = None if arguments.model is None else description_of(arguments.model)
        model = model_size(arguments, directory)
        config = {} if directory is None else text_config(directory)
        ranks, shards = arguments.data_parallel_size, arguments.tensor_parallel_size
        alone = restart(model, gpu_bytes, shards, config) if ranks == 1 and shards > 0 else None
        if (recovery_s := arguments.recovery_seconds) is None:
            recovery_s = alone.seconds if alone else RECOVERY_S
        failures = Failures(arguments.mtbf_hours, arguments.repair_hours, recovery_s)
        found = options(model, ranks, gpu_bytes, failures, shards, config)
        local = arguments.local_ranks
        host = None if local is None else without_a_host(model, ranks, local, gpu_bytes, failures, shards)
    except PlacementError as error:
        raise ConfigError(str(error)) from error
    best = recommended(found, gpu_bytes)
    scratch = Scratch.of(config, ranks)
    tokens = scratch.fewer(USUAL_TOKENS, SHARE * best.kv_bytes) if scratch and best else None
    if arguments.json:
        body = as_json(model, failures, found, best)
        body |= {"recommended_max_num_batched_tokens": tokens, "survive_host": _row(host) if host else None}
        print(json.dumps(body | ({"restart": asdict(alone)} if alone else {}), indent=2))
    else:
        advice = [_smaller_steps(scratch, tokens)] if scratch and tokens else []
        advice += [] if local is None else [_loss_of_a_host(host)]
        make_console().print(Group(plan_view(model, ranks, failures, found, best, shards, alone), *advice))
    return 0 if best else 1


def model_size(arguments: argparse.Namespace, directory: Path | None) -> ModelSize:
    """From the `directory` of MODEL, or from the four sizes. Raises ConfigError if neither is complete."""
    sizes = {name: getattr(arguments, name) for name in ("experts", "layers", "expert_bytes", "other_bytes")}
    if directory is not None:
        if arguments.experts is not None or arguments.layers is not None:
            raise ConfigError("--experts and --layers describe a model by hand: leave them out with MODEL")
        return read_model_size(directory, arguments.expert_bytes, arguments.other_bytes)
    if lacking := [f"--{name.replace('_', '-')}" for name, size in sizes.items() if size is None]:
        raise ConfigError(f"give MODEL, a directory with config.json, or else {', '.join(lacking)}")
    return ModelSize(**sizes)


def _row(option: Option) -> dict[str, object]:
    return {
        **asdict(option),
        "fits": option.fits,
        "availability": option.availability,
        "unavailability": option.unavailability,
        "downtime_s_per_year": option.downtime_s_per_year,
    }


def as_json(model: ModelSize, failures: Failures, found: Sequence[Option], best: Option | None) -> dict[str, object]:
    recommended_losses = best.survive_losses if best else None
    return {
        "model": asdict(model),
        "failures": asdict(failures),
        "options": [_row(option) for option in found],
        "recommended_survive_losses": recommended_losses,
    }


def plan_view(
    model: ModelSize,
    ranks: int,
    failures: Failures,
    found: Sequence[Option],
    best: Option | None,
    shards: int = 1,
    alone: Restart | None = None,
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
    if alone is not None:
        return Group(*lines, _table(found, best), *map(Text, _fate(alone, shards, failures.recovery_s)))
    if shards > 1:
        lines.append(Text(f"a GPU that fails takes its rank of {shards} GPUs along: losses are those of ranks"))
    return Group(*lines, _table(found, best), _verdict(best))


def _fate(alone: Restart, shards: int, recovery_s: float) -> list[str]:
    where = f"or else on {alone.gpus} of its {shards}" if alone.gpus else "and without one it is down until the repair"
    return [
        f"one rank has no peers: when a GPU fails it starts again with a spare one, {where}",
        f"that takes about {recovery_s:g} s; requests go on afterwards if --hold-timeout is longer",
    ]


def _table(found: Sequence[Option], best: Option | None) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in (
        *("survive losses", "slots per rank", "redundant experts", "weights GiB", "left GiB"),
        *("expert safety", "survivable losses", "availability", "down per year"),
    ):
        table.add_column(column, justify="right")
    for option in found:
        table.add_row(
            str(option.survive_losses),
            str(option.slots_per_rank),
            str(option.redundant_experts),
            gib(option.weight_bytes),
            gib(option.kv_bytes) if option.fits else "does not fit",
            str(option.expert_safety),
            str(option.survivable_losses),
            percent(option.unavailability),
            age(option.downtime_s_per_year) if option.downtime_s_per_year >= 1 else "< 1 s",
            style="bold green" if option is best else None if option.fits else "dim",
        )
    return table


def gib(size: float) -> str:
    return f"{size / GIB:,.1f}" if size >= GIB else f"{size / GIB:.2g}"


def percent(unavailability: float) -> str:
    """Availability in per cent with two digits beyond its nines."""
    down = 100 * unavailability
    digits = 2
    while digits < 12 and down < 10 ** (1 - digits):
        digits += 1
    return f"{100 - down:.{digits}f}%"


def _smaller_steps(scratch: Scratch, tokens: int) -> Text:
    return Text(
        f"recommended: --max-num-batched-tokens {tokens}; expert kernels then take {gib(scratch.bytes_with(tokens))} "
        f"GiB of what is left, and {gib(scratch.bytes_with(USUAL_TOKENS))} with {USUAL_TOKENS}",
        style="bold",
    )


def _loss_of_a_host(option: Option | None) -> Text:
    if option is None:
        return Text("one host has all ranks: nobody serves on when it fails, as it may when a GPU falls off the bus")
    left = f"{gib(option.kv_bytes)} GiB are left" if option.fits else "that does not fit: it takes more hosts"
    return Text(
        f"to serve through the loss of a host: --survive-hosts 1, with {option.slots_per_rank} slots per rank and "
        f"{gib(option.weight_bytes)} GiB of weights; {left}"
    )


def _verdict(best: Option | None) -> Text:
    if best is None:
        return Text("recommended: nothing fits; more GPUs, or more memory each", style="bold red")
    text = f"recommended: --survive-losses {best.survive_losses}"
    if best.no_capacity > best.pauses:
        text += " (the most that leaves room for KV cache; more GPUs would buy more)"
    if best.expert_safety == 0:
        text += "; some experts have one copy: a loss reads theirs from host memory or disk"
    return Text(text, style="bold")
