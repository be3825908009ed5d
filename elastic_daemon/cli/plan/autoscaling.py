"""The autoscaling part of `plan`: the memory that a minimum size costs, and what it saves on a load trace."""

import argparse
import math
from dataclasses import dataclass, replace

from elastic_daemon.cli.plan.arguments import DEFAULT_DOWN_WINDOW_S, DEFAULT_START_S
from elastic_daemon.cli.plan.layout import Goal
from elastic_daemon.cli.plan.recommendation import Planner
from elastic_daemon.cli.plan.redundancy import RedundancyOption
from elastic_daemon.cli.plan.trace_file import read_trace
from elastic_daemon.cli.plan.trace_plot import render_plot
from elastic_daemon.cli.plan.trace_replay import ReplaySummary, replay, summarize
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import to_flag


@dataclass(frozen=True)
class AutoscalePlan:
    """`option` survives `survive_losses` at `min_ranks`. `fixed` survives as many without autoscaling."""

    min_ranks: int
    survive_losses: int
    option: RedundancyOption
    fixed: RedundancyOption
    summary: ReplaySummary | None

    @property
    def extra_weight_bytes(self) -> float:
        return self.option.weight_bytes - self.fixed.weight_bytes


def plan_autoscaling(args: argparse.Namespace, planner: Planner, goal: Goal | None) -> AutoscalePlan | None:
    """Return None without `--autoscale-min-ranks`. Writes the plot, if asked. Raises ConfigError."""
    _require(args, "trace", "plot", "start_seconds", "autoscale_down_window")
    _require(args, "autoscale_min_ranks", "trace")
    if args.autoscale_min_ranks is None:
        return None
    layout = planner.layout
    scaled = goal or Goal(min(1, layout.min_ranks - 1))
    goal_without_scaling = scaled if args.survive_losses == 0 or scaled.losses else Goal(min(1, layout.ranks - 1))
    fixed = replace(planner, layout=replace(layout, min_ranks=layout.ranks)).size(goal_without_scaling)
    summary = None if args.trace is None else _replay_trace(args)
    return AutoscalePlan(layout.min_ranks, scaled.losses, planner.size(scaled).option, fixed.option, summary)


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
