"""What parts have found: kept in one file each, merged into one table."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from bench.lib.report import Threshold, format_value
from elastic_daemon.cli.drill.report import percentile

PASSED, FAILED, REFUSED, INTERRUPTED = "passed", "FAILED", "refused", "cut off"
"""Verdicts. A part that the daemon refuses at its start says why; one that is cut off has not come to its end."""

COLUMNS = ("GPU", "driver", "versions", "date", "part", "variant", "trials", "figures", "bar", "verdict")
TIMING_NAMES = (
    *("verdict", "detect", "fence", "regroup", "repair", "resume", "total", "first_token", "took"),
    *("loss_pause", "join_pause", "other_pause"),
)
"""Of a trial, each with `_s` behind it."""


@dataclass
class PartResult:
    """Of one part, as it goes on."""

    trials: list[dict[str, Any]] = field(default_factory=list)
    figures: dict[str, Any] = field(default_factory=dict)
    bars: list[Threshold] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    refused: str | None = None
    cut: bool = False

    def summarize_timing(self, name: str) -> float | None:
        """Take a time of all trials (`name_s`) into the figures, in milliseconds. Returns the worst, in seconds."""
        values: list[float] = []
        for trial in self.trials:
            if (value := trial.get(f"{name}_s")) is not None:
                values += value if isinstance(value, Sequence) else [value]
        return self.summarize_values(name, values)

    def summarize_values(self, name: str, values: Sequence[float]) -> float | None:
        """The same for any seconds."""
        if not values:
            return None
        self.figures[f"{name} ms"] = {
            "p50": to_ms(percentile(values, 0.5)),
            "max": to_ms(max(values)),
            "n": len(values),
        }
        return max(values)

    def summarize_timings(self) -> dict[str, float | None]:
        """All times, as `spread`."""
        return {name: self.summarize_timing(name) for name in TIMING_NAMES}

    @property
    def verdict(self) -> str:
        if self.refused is not None:
            return REFUSED
        if self.cut:
            return INTERRUPTED
        return FAILED if self.problems or not all(bar.met for bar in self.bars) else PASSED

    def to_json(self) -> dict[str, Any]:
        bars = [{**asdict(bar), "met": bar.met, "text": str(bar)} for bar in self.bars]
        return {**asdict(self), "bars": bars, "verdict": self.verdict}


def to_ms(seconds: float) -> float:
    return round(seconds * 1000, 1)


def result_path(directory: Path, part: str, variant: str | None) -> Path:
    return directory / (f"{part}-{variant}.json" if variant else f"{part}.json")


def write_result(directory: Path, part: str, variant: str | None, body: Mapping[str, Any]) -> Path:
    """A part that was cut off is not there the next time, and its file makes way for one that was not."""
    whole = result_path(directory, part, variant)
    cut = whole.with_suffix(".cut.json")
    path = cut if body["verdict"] == INTERRUPTED else whole
    path.write_text(json.dumps({"part": part, "variant": variant or "", **body}, indent=1, default=str) + "\n")
    if path is whole:
        cut.unlink(missing_ok=True)
    return path


def read_results(directory: Path) -> list[dict[str, Any]]:
    """Raises ValueError for a file that is no result."""
    found = []
    for path in sorted(directory.glob("*.json")):
        try:
            body = json.loads(path.read_text())
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from error
        if isinstance(body, dict) and {"part", "verdict"} <= body.keys():
            found.append(body)
    return found


def format_results_table(results: Iterable[Mapping[str, Any]], order: Sequence[str]) -> str:
    """Markdown, one line for each part and variant; `order` of the parts."""
    rank = {name: number for number, name in enumerate(order)}
    lines = [_format_row(COLUMNS), "|" + "---|" * len(COLUMNS)]
    for one in sorted(results, key=lambda one: (one.get("variant", ""), rank.get(one["part"], len(rank)))):
        lines.append(_format_row(_result_cells(one)))
    return "\n".join(lines)


def _format_row(cells: Iterable[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |"


def _result_cells(result: Mapping[str, Any]) -> list[str]:
    variant, why = result.get("variant") or "-", result.get("refused") or "; ".join(result.get("problems", ())[:2])
    figures = "; ".join(
        f"{name} {format_value(value)}" for name, value in result.get("figures", {}).items() if name != "changes"
    )
    return [
        "**trial run on CPU**" if result.get("trial") else result.get("gpu") or "?",
        result.get("driver") or "-",
        ", ".join(f"{name} {version}" for name, version in result.get("versions", {}).items()) or "-",
        str(result.get("date", "-"))[:16],
        result["part"],
        f"{variant} ({result['cell']})" if result.get("cell") else variant,
        str(len(result.get("trials", ()))),
        figures or "-",
        "; ".join(bar["text"] for bar in result.get("bars", ())) or "-",
        f"{result['verdict']}: {why[:300]}" if why else result["verdict"],
    ]
