"""How bench.gpu.formats runs its child processes and compares their outputs."""

import re
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.gpu.formats import benchmark

OUTPUT = [[[5, -0.5], [6, -0.25]], [[7, -1.0], [8, -0.5]]]
TOLERANCE = str(benchmark.FORMATS["awq"].logprob_tolerance)


def evaluate(**changes: Any) -> dict[str, Any]:
    stock = {"kernel": "K", "said": OUTPUT}
    return benchmark.evaluate_format("awq", stock, {**stock, "lost": 8, "wrong": 0, **changes})


def test_identical_outputs_pass() -> None:
    result = evaluate()
    assert result["ok"] and "reason" not in result
    assert (result["tokens"], result["of"], result["apart"]) == (4, 4, 0.0)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"lost": 0}, "lost"),
        ({"wrong": 3}, "3 slots"),
        ({"said": [[[5, -0.5], [6, -0.75]], OUTPUT[1]]}, TOLERANCE),
        ({"said": [[[9, -2.0], [6, -0.25]], OUTPUT[1]]}, TOLERANCE),
        ({"error": "ConfigError: no"}, "rank: ConfigError: no"),
    ],
)
def test_failure_has_a_reason(changes: dict[str, Any], reason: str) -> None:
    result = evaluate(**changes)
    assert not result["ok"] and reason in result["reason"]


def test_comparison_stops_at_the_first_different_token() -> None:
    near_tie = [[[9, -0.51], [1, -9.0]], OUTPUT[1]]
    assert benchmark.compare_outputs(OUTPUT, near_tie) == (2, pytest.approx(0.01))


@pytest.mark.parametrize(
    ("program", "timeout_s", "pattern"),
    [("echo last line; exit 3", 30, r"status 3: last line$"), ("echo waiting; exec sleep 60", 1, r" 1 s: waiting$")],
)
def test_child_without_a_result_is_an_error(
    program: str, timeout_s: float, pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{program}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))
    output = benchmark.run_child("stock", "awq", tmp_path, tmp_path / "awq-stock.log", timeout_s)
    assert re.search(pattern, output["error"])
