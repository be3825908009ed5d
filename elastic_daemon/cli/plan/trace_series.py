"""Turns token counts over time, as monitoring systems record them, into the work of each minute."""

import math
import re
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean
from typing import Final

OUTPUT_TOKEN_WORK: Final = 4
"""The work of an output token, in prompt tokens."""

PROMPT, OUTPUT = "prompt_tokens", "output_tokens"
SERIES_NAMES: Final = {
    PROMPT: re.compile(r"(^|_)(prompt|input)_tokens($|_)"),
    OUTPUT: re.compile(r"(^|_)(output|generation|completion)_tokens($|_)"),
}
RATE_NAME: Final = re.compile(r"(^|_)(increase|i?rate)($|_)")
COUNTER_NAME: Final = re.compile(r"_tokens_total($|_)")

MAX_STEP_S: Final = 3600
MIN_COUNTER_RISES, COUNTER_RISES_PER_RESET = 5, 10


def normalize_name(text: str) -> str:
    return "_".join(re.findall(r"[^\W_]+", text.lower()))


def find_kind(name: str) -> str | None:
    """Return PROMPT or OUTPUT for the normalized name of a column or series, such as vLLM's metric or a query of it."""
    return next((kind for kind, pattern in SERIES_NAMES.items() if pattern.search(name)), None)


def to_load(name: str, values: Sequence[float]) -> list[float]:
    """Return the load at each sample, in any unit. Raise ValueError if name and values disagree on a counter."""
    if RATE_NAME.search(name):
        return list(values)
    rises, falls = (sum(a < b for a, b in pairwise(order)) for order in (values, values[::-1]))
    if not COUNTER_NAME.search(name):
        if rises >= max(MIN_COUNTER_RISES, COUNTER_RISES_PER_RESET * falls):
            raise ValueError(f"{name} keeps growing, like a counter: export increase(…[1m]), or name it {name}_total")
        return list(values)
    if falls > max(1, rises / COUNTER_RISES_PER_RESET) or (name.startswith("sum_") and falls):
        # The restart of one part of a sum would count as a burst of everything that the others have ever counted.
        raise ValueError(f"{name} falls, unlike one counter: export sum(increase(…[1m])) under that name")
    steps = [after - before if after >= before else after for before, after in pairwise(values)]  # as Prometheus does
    return steps[:1] + steps or [0.0]


def to_minutes(prompt: Sequence[float], output: Sequence[float], step_s: float) -> list[float]:
    """Return the work of each minute. Raises ValueError."""
    if step_s > MAX_STEP_S:
        raise ValueError(f"samples are {step_s:g} s apart, but scaling follows the load within minutes: export more")
    work = [a + OUTPUT_TOKEN_WORK * b for a, b in zip(prompt, output, strict=True)]
    if not any(work):
        raise ValueError("all token counts are 0, so there is no peak")
    edges = (int(60 * minute / step_s) for minute in range(math.ceil(len(work) * step_s / 60) + 1))
    return [fmean(work[first : max(end, first + 1)]) for first, end in pairwise(edges)]
