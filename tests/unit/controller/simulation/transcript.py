"""Formats the controller's events and actions as text. Events have a timestamp, and their actions are indented."""

from dataclasses import fields, is_dataclass
from itertools import groupby
from typing import Any

from elastic_daemon.controller import protocol as p
from tests.unit.controller.driver import Shell

HIDDEN = {
    "lost_share",
    "at",
    "dump_stacks",
    "corrupted",
    "rank",
    "incarnation",
    "placement",
    "expert_map",
    "loads",
    "identity",
    "report",
}
"""Fields that are omitted because they are shown elsewhere, or too long."""

FENCE_S, REGROUP_S, START_S = 0.01, 0.02, 8.0
"""The simulated response times of ranks."""


class Transcript(Shell):
    """A shell that records its events and actions."""

    lines: list[str]

    def begin(self, title: str) -> None:
        """Start recording."""
        self.lines = [title, ""]
        self._began = self.now

    def send(self, *events: p.Event, after: float = 0.0) -> list[p.Action]:
        if not hasattr(self, "lines"):
            return super().send(*events, after=after)
        self.now += after
        actions: list[p.Action] = []
        for event in events:
            self.lines.append(f"{self.now - self._began:7.2f} s  {format_event(event)}")
            result = self.handle(event)
            self.lines += format_actions(result)
            actions += result
        self.actions += actions
        stopping = [action.rank for action in actions if isinstance(action, p.Quiesce)] if self.auto_quiesce else []
        return actions + (self.quiesced(*stopping) if stopping else [])

    def fenced(self, *ranks: int, epoch: int | None = None) -> list[p.Action]:
        self.now += FENCE_S
        return super().fenced(*ranks, epoch=epoch)

    def regrouped(self, *ranks: int, epoch: int | None = None, repair: float = 0.0) -> list[p.Action]:
        self.now += REGROUP_S
        return super().regrouped(*ranks, epoch=epoch, repair=repair)

    def ready(self, *ranks: int) -> list[p.Action]:
        self.now += START_S
        return super().ready(*ranks)

    def text(self) -> str:
        return "\n".join(self.lines) + "\n"


def format_event(event: p.Event) -> str:
    rank = getattr(event, "rank", None)
    name = type(event).__name__.removeprefix("Rank")
    return f"{'' if rank is None else f'rank {rank}: '}{name}{_fields(event)}"


def format_actions(actions: list[p.Action]) -> list[str]:
    """Format actions, merging consecutive ones that differ only in their rank."""
    lines = []
    for text, group in groupby(actions, key=_format_action):
        ranks = [str(action.rank) for action in group if hasattr(action, "rank")]
        prefix = f"rank{'s' if len(ranks) > 1 else ''} {', '.join(ranks)}: " if ranks else ""
        lines.append(f"             {prefix}{text}")
    return lines


def _format_action(action: p.Action) -> str:
    if isinstance(action, p.RecordEvent):
        return f"event {action.name} " + " ".join(f"{name}={value}" for name, value in action.fields.items())
    if isinstance(action, p.Publish):
        view = action.membership
        serving = ", ".join(str(rank) for rank, _ in view.active)
        return f"publish: {view.status}, epoch {view.epoch}, ranks {serving}"
    if isinstance(action, p.Regroup):
        return f"Regroup epoch={action.epoch} members={_short(action.members)}, {len(action.loads)} experts to load"
    return type(action).__name__ + _fields(action)


def _fields(message: Any) -> str:
    assert is_dataclass(message)
    shown = {field.name: getattr(message, field.name) for field in fields(message) if field.name not in HIDDEN}
    return "".join(f" {name}={_short(value)}" for name, value in shown.items() if value not in (None, "", (), {}))


def _short(value: Any) -> str:
    return str(value).replace(" ", "") if isinstance(value, tuple | dict) else str(value)
