"""Timing tolerance. `bench/` checks latency targets on idle machines; tests only catch gross overruns."""

from __future__ import annotations

SLACK_S = 5.0
"""How much a test may exceed a latency target on a busy machine."""
