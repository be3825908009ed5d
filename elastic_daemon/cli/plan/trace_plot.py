"""Draws a replayed trace as SVG: demand, the group's size and the overloaded minutes."""

import math
from collections.abc import Sequence
from html import escape
from typing import Final

from elastic_daemon.cli.plan.trace_replay import Minute

WIDTH: Final = 1000
HEIGHT: Final = 380
LEFT, RIGHT, TOP, BOTTOM = 50, WIDTH - 25, 65, HEIGHT - 45
DEMAND_COLOR, SIZE_COLOR, OVERLOAD_COLOR = "#9ecae1", "#08306b", "#d62728"
TICK_MINUTES: Final = (1, 5, 10, 30, 60, 180, 360, 720)


def render_plot(minutes: Sequence[Minute], ranks: int, title: str) -> str:
    count = len(minutes)

    def x(minute: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * minute / count, 2)

    def y(size: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * size / ranks, 1)

    def steps(values: Sequence[float]) -> str:
        changes = (f"H{x(i)}V{y(value)}" for i, value in enumerate(values) if i and value != values[i - 1])
        return f"M{LEFT},{y(values[0])}{''.join(changes)}H{RIGHT}"

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" '
        'font-size="13">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        _text(LEFT, 22, title, "start"),
    ]
    for size in range(0, ranks + 1, math.ceil(ranks / 8)):
        parts += [f'<path d="M{LEFT},{y(size)}H{RIGHT}" stroke="#ddd"/>', _text(LEFT - 8, y(size) + 4, size, "end")]
    tick = next((step for step in TICK_MINUTES if count <= 12 * step), 1440 * math.ceil(count / 1440 / 12))
    unit, unit_name = (60, "hours") if tick >= 60 else (1, "minutes")
    parts += [_text(x(minute), BOTTOM + 18, minute // unit) for minute in range(0, count + 1, tick)]
    parts += [
        _text((LEFT + RIGHT) / 2, BOTTOM + 36, unit_name),
        f'<path d="{steps([m.demand for m in minutes])}V{BOTTOM}H{LEFT}Z" fill="{DEMAND_COLOR}"/>',
        f'<path d="{steps([m.paid for m in minutes])}" fill="none" stroke="{SIZE_COLOR}" stroke-width="1.5"/>',
    ]
    parts += [
        f'<circle cx="{x(index + 0.5)}" cy="{y(minute.demand)}" r="3" fill="{OVERLOAD_COLOR}"/>'
        for index, minute in enumerate(minutes)
        if minute.overloaded
    ]
    legend = {"demand in ranks": DEMAND_COLOR, "group size": SIZE_COLOR, "overloaded minute": OVERLOAD_COLOR}
    for index, (label, color) in enumerate(legend.items()):
        left = LEFT + 160 * index
        parts += [
            f'<rect x="{left}" y="36" width="12" height="12" fill="{color}"/>',
            _text(left + 18, 47, label, "start"),
        ]
    return "\n".join([*parts, "</svg>\n"])


def _text(x: float, y: float, text: object, anchor: str = "middle") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(str(text))}</text>'
