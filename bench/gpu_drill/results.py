"""Stores the result of each drill part in a JSON file, and formats all of them as a table."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from bench.lib.report import Threshold, format_value
from elastic_daemon.cli.drill.report import percentile

PASSED, FAILED, REFUSED, INTERRUPTED = "passed", "FAILED", "refused", "cut off"
"""The verdicts of a part. It is refused if its configuration cannot run, for example if the daemon rejects it."""

COLUMNS = ("GPU", "driver", "versions", "date", "part", "variant", "trials", "figures", "targets", "verdict")
TIMING_NAMES = (
    *("verdict", "detect", "fence", "regroup", "repair", "resume", "total", "first_token", "took"),
    *("loss_pause", "join_pause", "other_pause"),
)
"""The timing keys of a trial, without their suffix `_s`."""


@dataclass
class PartResult:
    """The result of one part, filled in while it runs. Field names and the keys of `figures` are JSON keys."""

    trials: list[dict[str, Any]] = field(default_factory=list)
    figures: dict[str, Any] = field(default_factory=dict)
    bars: list[Threshold] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    refused: str | None = None  # the reason
    cut: bool = False  # interrupted

    def summarize_timing(self, name: str) -> float | None:
        """Apply `summarize_values` to key `NAME_s` of all trials."""
        values: list[float] = []
        for trial in self.trials:
            if (value := trial.get(f"{name}_s")) is not None:
                values += value if isinstance(value, Sequence) else [value]
        return self.summarize_values(name, values)

    def summarize_values(self, name: str, values: Sequence[float]) -> float | None:
        """Add the median and maximum of these seconds to `figures`, in ms. Return the maximum in seconds."""
        if not values:
            return None
        median_ms, max_ms = to_ms(percentile(values, 0.5)), to_ms(max(values))
        self.figures[f"{name} ms"] = {"p50": median_ms, "max": max_ms, "n": len(values)}
        return max(values)

    def summarize_timings(self) -> dict[str, float | None]:
        return {name: self.summarize_timing(name) for name in TIMING_NAMES}

    @property
    def verdict(self) -> str:
        if self.refused is not None:
            return REFUSED
        if self.cut:
            return INTERRUPTED
        return FAILED if self.problems or not all(target.met for target in self.bars) else PASSED

    def to_json(self) -> dict[str, Any]:
        targets = [{**asdict(target), "met": target.met, "text": str(target)} for target in self.bars]
        return {**asdict(self), "bars": targets, "verdict": self.verdict}


def to_ms(seconds: float) -> float:
    return round(seconds * 1000, 1)


def result_path(directory: Path, part: str, variant: str | None) -> Path:
    return directory / (f"{part}-{variant}.json" if variant else f"{part}.json")


def write_result(directory: Path, part: str, variant: str | None, body: Mapping[str, Any]) -> Path:
    """Write a result. An interrupted part gets a separate file, so that it runs again."""
    complete = result_path(directory, part, variant)
    interrupted = complete.with_suffix(".cut.json")
    path = interrupted if body["verdict"] == INTERRUPTED else complete
    path.write_text(json.dumps({"part": part, "variant": variant or "", **body}, indent=1, default=str) + "\n")
    if path is complete:
        interrupted.unlink(missing_ok=True)
    return path


def read_results(directory: Path) -> list[dict[str, Any]]:
    """Return all results in `directory`, skipping other JSON files. Raise ValueError for invalid JSON."""
    results = []
    for path in sorted(directory.glob("*.json")):
        try:
            body = json.loads(path.read_text())
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from error
        if isinstance(body, dict) and {"part", "verdict"} <= body.keys():
            results.append(body)
    return results


def format_results_table(results: Iterable[Mapping[str, Any]], order: Sequence[str]) -> str:
    """Return a Markdown table, sorted by variant and then by the part's position in `order`."""
    position = {name: index for index, name in enumerate(order)}
    rows = sorted(results, key=lambda result: (result.get("variant", ""), position.get(result["part"], len(order))))
    header = _format_row(COLUMNS), "|" + "---|" * len(COLUMNS)
    return "\n".join([*header, *(_format_row(_result_cells(result)) for result in rows)])


def _format_row(cells: Iterable[str]) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |"


def _result_cells(result: Mapping[str, Any]) -> list[str]:
    variant, reason = result.get("variant") or "-", result.get("refused") or "; ".join(result.get("problems", ())[:2])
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
        "; ".join(target["text"] for target in result.get("bars", ())) or "-",
        f"{result['verdict']}: {reason[:300]}" if reason else result["verdict"],
    ]
