"""The arithmetic and the drawing of the recovery plot."""

import re
from xml.etree import ElementTree

import pytest

from bench.recovery_plot import BOTTOM, LEFT, RIGHT, TOP, render_svg, ticks, token_latencies
from elastic_daemon.cli.drill.report import StreamResult


def test_latencies_exclude_the_first_token_and_are_timed_from_the_kill():
    stream = StreamResult("a", (1, 2, 3), "xyz", "length", 3, None, 0.0, 11.0, (9.0, 9.5, 11.0))
    assert token_latencies([stream], killed_at=10.0) == [(-0.5, 500.0), (1.0, 1500.0)]


@pytest.mark.parametrize(("low", "high"), [(0, 0.3), (0, 100), (0, 161), (-2.4, 9.1), (-40, 1234)])
def test_ticks_cover_the_range(low, high):
    values = ticks(low, high)
    assert values[0] <= low and high <= values[-1] + 1e-9
    assert 4 <= len(values) <= 13


def test_points_and_markers_are_drawn_to_scale():
    svg = ElementTree.fromstring(render_svg([(-5, 0), (0, 100), (5, 50)], {"kill": 0}, ["R&D <cpu>"]))
    dots = re.findall(r"M(\d+) (\d+)", svg.find("*[@id='tokens']").get("d"))
    center = (LEFT + RIGHT) // 2
    assert [(int(x), int(y)) for x, y in dots] == [(LEFT, BOTTOM), (center, TOP), (RIGHT, (TOP + BOTTOM) // 2)]
    labels = {text.text: text.get("x") for text in svg.findall("{*}text")}
    assert labels["kill"] == str(center)
    assert "R&D <cpu>" in labels
