"""Factories for fake drill stream results."""

import dataclasses
from typing import Any

from elastic_daemon.cli.arguments import make_parser
from elastic_daemon.cli.drill.options import DrillOptions
from elastic_daemon.cli.drill.report import StreamResult


def stream(prompt: str = "p", tokens: tuple[int, ...] = (5, 6, 7), **changes: Any) -> StreamResult:
    """Return a complete stream with one token per second."""
    result = StreamResult(
        prompt=prompt,
        token_ids=tokens,
        text="".join(chr(97 + token) for token in tokens),
        finish_reason="length",
        completion_tokens=len(tokens),
        error=None,
        started=0.0,
        ended=float(len(tokens)),
        arrivals=tuple(float(second) for second in range(1, len(tokens) + 1)),
    )
    return dataclasses.replace(result, **changes)


def stream_of(*token_ids: int, **fields: Any) -> StreamResult:
    """Return a complete stream of these tokens that lasts one second."""
    result = StreamResult(
        prompt="a",
        token_ids=token_ids,
        text="x" * len(token_ids),
        finish_reason="length",
        completion_tokens=len(token_ids),
        error=None,
        started=0.0,
        ended=1.0,
        arrivals=tuple(0.1 * n for n in range(len(token_ids))),
    )
    return dataclasses.replace(result, **fields)


def options(*command_line: str) -> DrillOptions:
    return DrillOptions.parse(make_parser().parse_args(["drill", *command_line]))
