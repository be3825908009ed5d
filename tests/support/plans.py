"""Runs `elastic-daemon plan` in the test's process, with its real parser."""

import argparse
import shlex
from typing import Any, Final

from rich.text import Text

from elastic_daemon.cli.plan.arguments import add_plan_command
from elastic_daemon.cli.plan.command import make_plan
from elastic_daemon.cli.plan.report import Plan, to_json
from elastic_daemon.cli.plan.text import render_plan
from tests.contract.models.published_models import MODELS

DISTINCT_MODELS: Final = list({id(model.config): name for name, model in reversed(MODELS.items())}.values())
"""One name for each published configuration."""

LAYOUTS: Final = (
    "-dp 2 --gpu-memory 180",
    "-dp 8 --gpu-memory 141",
    "-dp 8 --gpu-memory 180 --autoscale-min-ranks 7 --kv-cache-dtype fp8 --kv-pool-size 1",
    "-dp 1 -tp 8 --gpu-memory 141",
    "-dp 8 -tp 2 --ranks-per-host 4 --gpu-memory 141",
    "-dp 24 --ranks-per-host 8 --local-ranks 8 --gpu-memory 80",
    "-dp 72 --ranks-per-host 4 --gpu-memory 180",
)
"""Between them, their commands have every flag that `plan` chooses."""

_PARSER: Final = argparse.ArgumentParser()
add_plan_command(_PARSER.add_subparsers())


def plan_for(model: object, flags: str) -> Plan:
    return make_plan(_PARSER.parse_args(["plan", str(model), *flags.split()]))


def plan_json(model: object, flags: str) -> dict[str, Any]:
    return to_json(plan_for(model, flags))


def plan_text(plan: Plan) -> str:
    """Return everything but the table."""
    return "\n".join(part.plain for part in render_plan(plan) if isinstance(part, Text))


def serve_arguments(plan: dict[str, Any]) -> list[str]:
    """Return what follows `elastic-daemon serve` in the printed command."""
    return shlex.split(plan["serve_command"].replace("HEAD_IP", "127.0.0.1"))[2:]
