"""The autoscaling part of `plan`: the memory that a minimum size costs, and what it saves on a load trace."""

from __future__ import annotations

import argparse
import math
from dataclasses import dataclass

from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.cli.commands.capacity_plan import GIB, FailureModel, RedundancyOption, option_for_losses
from elastic_daemon.cli.commands.trace_file import read_trace
from elastic_daemon.cli.commands.trace_plot import render_plot
from elastic_daemon.cli.commands.trace_replay import ReplaySummary, replay, summarize
from elastic_daemon.cli.plan_arguments import DEFAULT_DOWN_WINDOW_S, DEFAULT_START_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.settings.schema import Settings


@dataclass(frozen=True)
class AutoscalePlan:
    """`option` survives `survive_losses` at `min_ranks`. `fixed` is what `serve` would use without autoscaling."""

    min_ranks: int
    survive_losses: int
    option: RedundancyOption
    fixed: RedundancyOption
    summary: ReplaySummary | None

    @property
    def extra_weight_bytes(self) -> float:
        return self.option.weight_bytes - self.fixed.weight_bytes


def plan_autoscaling(args: argparse.Namespace, model: ModelSize, failures: FailureModel) -> AutoscalePlan | None:
    """Return None without `--autoscale-min-ranks`. Writes the plot, if asked. Raises ConfigError."""
    _require(args, "trace", "plot", "start_seconds", "autoscale_down_window")
    _require(args, "autoscale_min_ranks", "trace", "survive_losses")
    ranks, min_ranks, losses = args.data_parallel_size, args.autoscale_min_ranks, args.survive_losses
    if min_ranks is None:
        return None
    if not 1 <= min_ranks <= ranks:
        raise ConfigError(f"--autoscale-min-ranks: expected 1 to --data-parallel-size ({ranks}), got {min_ranks}")
    if losses is not None and not 0 <= losses < min_ranks:
        raise ConfigError(f"--survive-losses: expected 0 to {min_ranks - 1} at {min_ranks} ranks, got {losses}")
    # The settings of `serve` size the slots. Its other checks concern the machine that serves, so they are skipped.
    fixed = Settings.model_construct(model=args.model or "-", data_parallel_size=ranks, survive_losses=losses)
    scaled = fixed.model_copy(update={"autoscale_min_ranks": min_ranks})
    option, fixed_option = (
        option_for_losses(model, ranks, s.losses_to_survive, args.gpu_memory * GIB, failures, args.tensor_parallel_size)
        for s in (scaled, fixed)
    )
    summary = None if args.trace is None else _replay_trace(args)
    return AutoscalePlan(min_ranks, scaled.losses_at_min_ranks, option, fixed_option, summary)


def describe_saving(summary: ReplaySummary) -> str:
    return (
        f"saves {summary.saved_fraction:.1%} of GPU-hours (ideal: {summary.ideal_saved_fraction:.1%}), with "
        f"{summary.overloaded_fraction:.2%} of minutes overloaded and {summary.changes_per_day:.0f} changes a day"
    )


def _require(args: argparse.Namespace, required: str, *dependents: str) -> None:
    for name in dependents:
        if getattr(args, name) is not None and getattr(args, required) is None:
            raise ConfigError(f"{to_flag(name)} requires {to_flag(required)}")


def _replay_trace(args: argparse.Namespace) -> ReplaySummary:
    start_s = DEFAULT_START_S if args.start_seconds is None else args.start_seconds
    window_s = DEFAULT_DOWN_WINDOW_S if args.autoscale_down_window is None else args.autoscale_down_window
    if not 0 <= start_s < math.inf:
        raise ConfigError(f"--start-seconds: expected a finite, non-negative number, got {start_s:g}")
    if not 0 < window_s < math.inf:
        raise ConfigError(f"--autoscale-down-window: expected a finite, positive number, got {window_s:g}")
    if args.plot is not None and args.plot.suffix.lower() != ".svg":
        raise ConfigError(f"--plot {args.plot}: the plot is SVG, so the name must end in .svg")
    ranks = args.data_parallel_size
    minutes = replay(read_trace(args.trace), ranks, args.autoscale_min_ranks, start_s, window_s)
    summary = summarize(minutes, ranks)
    if args.plot is not None:
        title = f"Autoscaling between {args.autoscale_min_ranks} and {ranks} ranks {describe_saving(summary)}"
        try:
            args.plot.write_text(render_plot(minutes, ranks, title), encoding="utf-8")
        except OSError as error:
            raise ConfigError(f"--plot {args.plot}: {error.strerror}") from error
    return summary
