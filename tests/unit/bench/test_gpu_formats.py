"""How the comparison of formats judges what two processes said."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from bench.gpu.formats import benchmark

SAID = [[[5, -0.5], [6, -0.25]], [[7, -1.0], [8, -0.5]]]


def recovered(**changes: Any) -> dict[str, Any]:
    return {"kernel": "K", "lost": 8, "wrong": 0, "said": SAID, **changes}


def test_the_same_is_fine() -> None:
    line = benchmark.evaluate_format("awq", {"kernel": "K", "said": SAID}, recovered())
    assert line["ok"] and "reason" not in line
    assert (line["tokens"], line["of"], line["apart"]) == (4, 4, 0.0)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"lost": 0}, "no expert was lost"),
        ({"wrong": 3}, "3 slots"),
        ({"said": [[[5, -0.5], [6, -0.75]], SAID[1]]}, "log-probabilities differ"),
        ({"said": [[[9, -2.0], [6, -0.25]], SAID[1]]}, "log-probabilities differ"),
        ({"error": "ConfigError: no"}, "rank: ConfigError: no"),
    ],
)
def test_what_is_wrong_is_named(changes: dict[str, Any], reason: str) -> None:
    line = benchmark.evaluate_format("awq", {"kernel": "K", "said": SAID}, recovered(**changes))
    assert not line["ok"] and reason in line["reason"]


def test_what_follows_another_token_is_not_compared() -> None:
    near_tie = [[[9, -0.51], [1, -9.0]], SAID[1]]
    assert benchmark.compare_outputs(SAID, near_tie) == (2, pytest.approx(0.01))


@pytest.mark.parametrize(
    ("program", "limit_s", "error"),
    [
        ("echo last words; exit 3", 30, "ended with status 3: last words"),
        ("echo waits; exec sleep 60", 1, "took longer than 1 s: waits"),
    ],
)
def test_a_process_that_says_nothing_is_an_error(
    program: str, limit_s: float, error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{program}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))
    found = benchmark.run_child("stock", "awq", tmp_path, tmp_path / "awq-stock.log", limit_s)
    assert found["error"] == error


def test_unknown_formats_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        benchmark.main(["out", "--formats", "awq,none"])
    assert "no such format: none" in capsys.readouterr().err
